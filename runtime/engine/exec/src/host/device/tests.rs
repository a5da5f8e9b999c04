//! Runs the eBPF device filter in a small interpreter and checks it against the rules.

use super::*;

fn rule(kind: DeviceKind, major: Option<u32>, minor: Option<u32>, access: &str) -> DeviceRule {
    DeviceRule {
        kind,
        major,
        minor,
        read: access.contains('r'),
        write: access.contains('w'),
        mknod: access.contains('m'),
    }
}

fn sample_device_rules() -> Vec<DeviceRule> {
    vec![
        rule(DeviceKind::Character, Some(1), Some(3), "rwm"),
        rule(DeviceKind::Character, Some(136), None, "rw"),
        rule(DeviceKind::Block, None, None, "m"),
    ]
}

/// Whether the BPF program allows the access. Panics on an unexpected instruction.
fn filter_allows_access(program: &[BpfInstruction], kind: u32, access: u32, major: u32, minor: u32) -> bool {
    let context = [access << 16 | kind, major, minor];
    let mut registers = [0_u32; 11];
    let mut at = 0_usize;
    loop {
        let BpfInstruction {
            code,
            registers: pair,
            offset,
            immediate,
        } = program[at];
        let (to, from) = (usize::from(pair & 15), usize::from(pair >> 4));
        let value = immediate.cast_unsigned();
        at += 1;
        match code {
            0x61 => registers[to] = context[usize::try_from(offset / 4).unwrap()],
            0x54 => registers[to] &= value,
            0x74 => registers[to] >>= value,
            0xbc => registers[to] = registers[from],
            0xb7 => registers[to] = value,
            0x56 if registers[to] != value => at += usize::try_from(offset).unwrap(),
            0x56 => {}
            0x95 => return registers[0] == 1,
            other => panic!("instruction {other:#x}"),
        }
    }
}

#[test]
fn rules_use_devices_allow_format() {
    let lines: Vec<_> = sample_device_rules().iter().map(format_rule).collect();
    assert_eq!(lines, ["c 1:3 rwm", "c 136:* rw", "b *:* m"]);
}

#[test]
fn bpf_program_enforces_rules() {
    let program = build_device_filter(&sample_device_rules());
    let (block, character) = (1, 2);
    let (mknod, read, write) = (1, 2, 4);
    assert!(filter_allows_access(&program, character, read | write | mknod, 1, 3));
    assert!(!filter_allows_access(&program, character, read, 1, 5));
    assert!(!filter_allows_access(&program, block, read, 1, 3));
    assert!(filter_allows_access(&program, character, read | write, 136, 7));
    assert!(!filter_allows_access(&program, character, mknod, 136, 7));
    assert!(filter_allows_access(&program, block, mknod, 8, 0));
    assert!(!filter_allows_access(&program, block, mknod | read, 8, 0));
    assert!(!filter_allows_access(
        &super::build_device_filter(&[]),
        character,
        read,
        1,
        3
    ));
}
