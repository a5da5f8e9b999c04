//! Tests what a sandboxed process can still do. This executable re-runs itself once per operation.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a test with its own main reports by itself"
)]
#![allow(
    clippy::unwrap_used,
    reason = "a test: the lints' own exception needs the standard main"
)]

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode, Stdio};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid, setuid};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket, socketpair, sockopt};

/// An unused UID.
const SANDBOX_UID: u32 = 64_999;
const SANDBOX_GID: u32 = 64_998;

const MAX_OPEN_FILES: u64 = 20;

/// The result of an operation in the sandbox.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Done(String),
    Failed(Option<Errno>),
    Killed(i32),
}

/// How much of the sandbox is applied before the operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SandboxLevel {
    /// Isolated from the host, with privileges dropped.
    Left,
    /// Privileges dropped and the seccomp filter installed.
    Sealed,
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().collect();
    if let [_, mode, stage, operation, target] = &args[..]
        && mode == "__attempt"
    {
        return enter_sandbox_and_run(stage, operation, target);
    }
    let cases: [(&str, fn()); 3] = [
        ("isolated_from_host", isolated_from_host),
        ("seccomp_allows_only_socket_io", seccomp_allows_only_socket_io),
        (
            "dangerous_syscalls_kill_the_process",
            dangerous_syscalls_kill_the_process,
        ),
    ];
    let trials = cases.map(|(name, case)| {
        libtest_mimic::Trial::test(name, move || {
            assert!(nix::unistd::geteuid().is_root(), "this test needs root");
            case();
            Ok(())
        })
    });
    libtest_mimic::run(&libtest_mimic::Arguments::from_args(), trials.into()).exit_code()
}

/// Runs `operation` in a child process at the given sandbox level.
fn run_sandboxed(stage: SandboxLevel, operation: &str, target: &str) -> Outcome {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["__attempt", &format!("{stage:?}"), operation, target])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    // Ignore write errors: the child may exit without reading its input.
    drop(child.stdin.take().unwrap().write_all(b"input"));
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    if let Some(signal) = output.status.signal() {
        return Outcome::Killed(signal);
    }
    match text.split_once(' ') {
        Some(("done", text)) => Outcome::Done(text.to_owned()),
        Some(("failed", number)) => Outcome::Failed(number.parse().ok().map(Errno::from_raw_os_error)),
        _ => panic!("{operation}: {text:?}, {}", output.status),
    }
}

fn enter_sandbox_and_run(stage: &str, operation: &str, target: &str) -> ExitCode {
    // Open a file and a socket pair before entering the sandbox, to test that open descriptors stay usable.
    let own = File::open("/proc/self/exe").unwrap();
    let (near, far) = UnixStream::pair().unwrap();
    berth_exec::drop_privileges(SANDBOX_UID, SANDBOX_GID, MAX_OPEN_FILES).unwrap();
    if stage == "Sealed" {
        berth_exec::install_seccomp_filter().unwrap();
    }
    match perform_operation(operation, target, &own, (&near, &far)) {
        Ok(text) => print!("done {text}"),
        Err(error) => print!("failed {}", error.raw_os_error().unwrap_or_default()),
    }
    io::stdout().flush().unwrap();
    ExitCode::SUCCESS
}

fn perform_operation(
    operation: &str,
    target: &str,
    own: &File,
    (near, far): (&UnixStream, &UnixStream),
) -> io::Result<String> {
    let none = String::new();
    let stream = |flags| socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None);
    match operation {
        "read" => {
            let mut text = String::new();
            io::stdin().read_to_string(&mut text)?;
            return Ok(text);
        }
        "talk" => {
            (&*near).write_all(b"x")?;
            (&*far).read_exact(&mut [0])?;
        }
        "pair" => drop(stream(SocketFlags::NONBLOCK)?),
        "random" => drop(rustix::rand::getrandom(
            &mut [0; 8],
            rustix::rand::GetRandomFlags::empty(),
        )?),
        "copy" => drop(near.try_clone()?),
        "copies" => {
            let copies: io::Result<Vec<_>> = (0..MAX_OPEN_FILES).map(|_| near.try_clone()).collect();
            drop(copies?);
        }
        "list" => return Ok(std::fs::read_dir("/")?.count().to_string()),
        "open" => drop(File::open(target)?),
        "make" => drop(File::create("/file")?),
        "tcp" => drop(TcpStream::connect(target)?),
        "unix" => drop(UnixStream::connect(target)?),
        "listen" => drop(TcpListener::bind("127.0.0.1:0")?),
        "netlink" => drop::<OwnedFd>(socket(AddressFamily::NETLINK, SocketType::RAW, None)?),
        "waiting pair" => drop(stream(SocketFlags::empty())?),
        "flags" => rustix::fs::fcntl_setfl(near, rustix::fs::OFlags::empty())?,
        "waiting" => near.set_nonblocking(false)?,
        "buffer" => sockopt::set_socket_recv_buffer_size(near, 4096)?,
        "size" => return Ok(own.metadata()?.len().to_string()),
        "thread" => drop(std::thread::Builder::new().spawn(|| ())?.join()),
        "limits" => setrlimit(Resource::RLIMIT_NOFILE, 1, 1)?,
        "core" => return Ok(format!("{:?}", getrlimit(Resource::RLIMIT_CORE)?)),
        "root again" => setuid(Uid::from_raw(0))?,
        "become" => return Err(Command::new("/proc/self/exe").exec()),
        "program" => drop(Command::new("/proc/self/exe").spawn()?),
        "handle" => {
            let process = rustix::process::getpid();
            drop(rustix::process::pidfd_open(
                process,
                rustix::process::PidfdFlags::empty(),
            )?);
        }
        "namespace" => nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWUSER)?,
        "memory file" => drop(rustix::fs::memfd_create("x", rustix::fs::MemfdFlags::empty())?),
        "signal" => kill(Pid::from_raw(target.parse().unwrap()), Signal::SIGURG)?,
        "mount" => rustix::mount::mount_change("/", rustix::mount::MountPropagationFlags::PRIVATE)?,
        other => panic!("no such attempt: {other}"),
    }
    Ok(none)
}

/// Checks (operation, target, expected outcome) cases at one sandbox level.
fn assert_sandbox_outcomes(stage: SandboxLevel, attempts: &[(&str, &str, Outcome)]) {
    for (operation, target, wanted) in attempts {
        let outcome = run_sandboxed(stage, operation, target);
        assert_eq!(&outcome, wanted, "{stage:?}: {operation} {target}");
        println!("ok     {stage:?}: {operation}");
    }
}

fn success_outcome() -> Outcome {
    Outcome::Done(String::new())
}

fn failure_outcome(errno: Errno) -> Outcome {
    Outcome::Failed(Some(errno))
}

fn isolated_from_host() {
    let port = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = port.local_addr().unwrap().to_string();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("s");
    let _listener = UnixListener::bind(&path).unwrap();
    let path = path.to_string_lossy().into_owned();
    let me = std::process::id().to_string();
    assert_sandbox_outcomes(
        SandboxLevel::Left,
        &[
            ("read", "", Outcome::Done("input".to_owned())),
            ("list", "", Outcome::Done("0".to_owned())),
            ("open", "/etc/passwd", failure_outcome(Errno::NOENT)),
            ("open", "/proc/self/exe", failure_outcome(Errno::NOENT)),
            ("open", "/../../etc/passwd", failure_outcome(Errno::NOENT)),
            ("make", "", failure_outcome(Errno::ROFS)),
            ("tcp", &port, failure_outcome(Errno::NETUNREACH)),
            ("unix", &path, failure_outcome(Errno::NOENT)),
            ("copies", "", failure_outcome(Errno::MFILE)),
            ("core", "", Outcome::Done("(0, 0)".to_owned())),
            ("root again", "", failure_outcome(Errno::PERM)),
            ("signal", &me, failure_outcome(Errno::PERM)),
            ("thread", "", success_outcome()),
        ],
    );
}

fn seccomp_allows_only_socket_io() {
    assert_sandbox_outcomes(
        SandboxLevel::Sealed,
        &[
            ("read", "", Outcome::Done("input".to_owned())),
            ("talk", "", success_outcome()),
            ("pair", "", success_outcome()),
            ("random", "", success_outcome()),
            ("copy", "", success_outcome()),
        ],
    );
    for operation in [
        "list",
        "make",
        "tcp",
        "unix",
        "listen",
        "netlink",
        "waiting pair",
        "flags",
        "waiting",
        "buffer",
        "size",
        "thread",
        "program",
        "limits",
    ] {
        assert_sandbox_outcomes(
            SandboxLevel::Sealed,
            &[(operation, "127.0.0.1:1", failure_outcome(Errno::PERM))],
        );
    }
    assert_sandbox_outcomes(SandboxLevel::Sealed, &[("open", "/", failure_outcome(Errno::PERM))]);
}

fn dangerous_syscalls_kill_the_process() {
    let me = std::process::id().to_string();
    for operation in [
        "become",
        "handle",
        "namespace",
        "memory file",
        "signal",
        "mount",
        "root again",
    ] {
        let signal = Signal::SIGSYS as i32;
        assert_sandbox_outcomes(SandboxLevel::Sealed, &[(operation, &me, Outcome::Killed(signal))]);
    }
}
