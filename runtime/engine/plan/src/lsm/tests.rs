//! Table-driven tests for SELinux labels.

use super::*;

fn test_selinux_policy() -> Selinux {
    Selinux {
        process: SelinuxContext::parse("system_u:system_r:container_t:s0"),
        file: SelinuxContext::parse("system_u:object_r:container_file_t:s0"),
    }
}

fn compute_labels(host: &Selinux, options: &[&str]) -> Result<Option<(String, String)>, String> {
    let options: Vec<String> = options.iter().map(|option| (*option).to_owned()).collect();
    let labels = compute_selinux_labels(host, &options, || Some("s0:c1,c2".to_owned()));
    labels
        .map(|labels| labels.map(|labels| (labels.process, labels.mount)))
        .map_err(|error| error.to_string())
}

#[test]
fn contexts_round_trip() {
    for text in [
        "system_u:system_r:container_t:s0",
        "system_u:system_r:container_t:s0:c1,c2",
        "u:r:t:s0-s0:c0.c1023",
        "u:r:t",
    ] {
        assert_eq!(SelinuxContext::parse(text).unwrap().to_string(), text);
    }
    let long = format!("u:r:{}", "t".repeat(MAX_CONTEXT_BYTES));
    for text in [
        "",
        "u",
        "u:r",
        "u::t",
        ":r:t",
        "u:r:t:",
        "u:r:t t",
        "u:r:t\n:s0",
        "u:r:\"t\"",
        &long,
    ] {
        assert_eq!(SelinuxContext::parse(text), None, "{text:?}");
    }
}

#[test]
fn options_change_labels() {
    for (options, process, mount) in [
        (
            &[][..],
            "system_u:system_r:container_t:s0:c1,c2",
            "system_u:object_r:container_file_t:s0:c1,c2",
        ),
        (&["disable"], "", "system_u:object_r:container_file_t:s0:c1022,c1023"),
        (
            &["type:x_t", "disable"],
            "",
            "system_u:object_r:container_file_t:s0:c1022,c1023",
        ),
        (
            &["type:spc_t"],
            "system_u:system_r:spc_t:s0:c1,c2",
            "system_u:object_r:container_file_t:s0:c1,c2",
        ),
        (
            &["filetype:usr_t"],
            "system_u:system_r:container_t:s0:c1,c2",
            "system_u:object_r:usr_t:s0:c1,c2",
        ),
        (
            &["user:one_u", "role:two_r"],
            "one_u:two_r:container_t:s0:c1,c2",
            "one_u:object_r:container_file_t:s0:c1,c2",
        ),
        (
            &["level:s0:c7,c9"],
            "system_u:system_r:container_t:s0:c7,c9",
            "system_u:object_r:container_file_t:s0:c7,c9",
        ),
        (
            &["type:a_t", "type:b_t"],
            "system_u:system_r:b_t:s0:c1,c2",
            "system_u:object_r:container_file_t:s0:c1,c2",
        ),
    ] {
        let expected = Some((process.to_owned(), mount.to_owned()));
        assert_eq!(
            compute_labels(&test_selinux_policy(), options),
            Ok(expected),
            "{options:?}"
        );
    }
}

#[test]
fn invalid_label_options_are_rejected() {
    for option in [
        "nested",
        "colour:red",
        "type:",
        "type",
        "type:a:b",
        "type:a b",
        "level:s0 c1",
        "Type:x",
    ] {
        let expected = format!("invalid --security-opt 2: \"label={option}\"");
        assert_eq!(compute_labels(&test_selinux_policy(), &[option]), Err(expected));
    }
}

#[test]
fn handles_selinux_policies_without_container_contexts_or_mcs_levels() {
    let none = Selinux::default();
    assert_eq!(compute_labels(&none, &[]), Ok(None));
    assert_eq!(compute_labels(&none, &["disable"]), Ok(None));
    compute_labels(&none, &["type:x_t"]).unwrap_err();
    let flat = Selinux {
        process: SelinuxContext::parse("u:r:t"),
        file: SelinuxContext::parse("u:o:f"),
    };
    assert_eq!(
        compute_labels(&flat, &[]),
        Ok(Some(("u:r:t".to_owned(), "u:o:f".to_owned())))
    );
    assert_eq!(file_label("u:o:f", RelabelMode::Shared), "u:o:f");
}

#[test]
fn mcs_levels_are_unique_category_pairs() {
    assert_eq!(
        (nth_mcs_level(0), nth_mcs_level(1020)),
        ("s0:c0,c1".to_owned(), "s0:c0,c1021".to_owned())
    );
    assert_eq!(nth_mcs_level(1021), "s0:c1,c2");
    let last = MCS_CATEGORY_COUNT * (MCS_CATEGORY_COUNT - 1) / 2 - 1;
    assert_eq!(nth_mcs_level(last), "s0:c1020,c1021");
    let mut taken = BTreeSet::new();
    for _ in 0..300 {
        // Reuse one container ID to force collisions: the ID determines the first MCS level tried.
        assert!(taken.insert(find_unused_mcs_level("ffffffff00", &taken).unwrap()));
    }
    let all_levels = (0..=last).map(nth_mcs_level).collect::<BTreeSet<_>>();
    assert_eq!(u32::try_from(all_levels.len()).unwrap(), last + 1);
    assert_eq!(find_unused_mcs_level("ffffffff00", &all_levels), None);
    assert_eq!(
        find_unused_mcs_level("short", &BTreeSet::new()),
        Some("s0:c0,c1".to_owned())
    );
}

#[test]
fn label_is_copied_from_another_container() {
    let label = "u:r:t:s0:c3,c4";
    let options = label_to_security_options(label);
    let options: Vec<&str> = options.iter().map(|option| option.as_str()).collect();
    let (process, mount) = compute_labels(&test_selinux_policy(), &options).unwrap().unwrap();
    assert_eq!(
        (process.as_str(), mount.as_str()),
        (label, "u:object_r:container_file_t:s0:c3,c4")
    );
    assert_eq!(parse_mcs_level(label).as_deref(), Some("s0:c3,c4"));
    assert!(label_to_security_options("").is_empty());
}

#[test]
fn relabeling_modes_and_protected_host_paths() {
    let label = "u:o:f:s0:c3,c4";
    assert_eq!(file_label(label, RelabelMode::Private), label);
    assert_eq!(file_label(label, RelabelMode::Shared), "u:o:f:s0");
    for never in RELABEL_PROTECTED_PATHS {
        assert!(!may_be_relabelled(Path::new(never)), "{never}");
    }
    for path in ["/srv/data", "/home/me/work", "/etc/app", "/var/lib/app"] {
        assert!(may_be_relabelled(Path::new(path)), "{path}");
    }
}
