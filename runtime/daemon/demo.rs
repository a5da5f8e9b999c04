//! `berth demo`: a feature tour that uses its own store and engine and cleans up afterwards.
//!
//! The store and engine run as child processes so that the demo can kill one. A third process, the janitor,
//! cleans up after the demo exits, even by SIGKILL. With `--cluster`, the children are three hosts.

pub(crate) mod apps;
mod cluster;
mod environment;
mod janitor;
mod scenario;
mod show;

use anyhow::anyhow;
use berth_cli::args::DemoArgs;
use berth_cli::plumbing::exit::{FAILED, Failure, INTERRUPTED, Outcome};
use berth_cli::plumbing::terminal::{StopSignals, print_line};

use environment::DemoEnvironment;
pub(crate) use janitor::{JANITOR_SUBCOMMAND, run as janitor};

/// Runs the demo, and cleans up whether it has finished, failed or been interrupted.
pub(crate) async fn run(args: DemoArgs) -> Outcome {
    if !nix::unistd::geteuid().is_root() {
        return Err(Failure::usage(
            "the demo creates namespaces, mounts and networks: run it as root".to_owned(),
        ));
    }

    show::set_verbose(args.verbose);
    let mut interrupt = StopSignals::new()?;
    if args.cluster {
        cluster::enter_private_network().map_err(to_failure)?;
    }
    let mut environment = DemoEnvironment::create(args.ttl).map_err(to_failure)?;

    let outcome = {
        let story = async {
            if args.cluster {
                cluster::run(&mut environment, args.keep).await
            } else {
                scenario::run(&mut environment, args.keep).await
            }
        };
        tokio::select! {
            outcome = story => outcome.map(|()| DemoOutcome::Finished),
            _ = interrupt.next() => Ok(DemoOutcome::Interrupted),
        }
    };
    // With `--keep`, Ctrl-C after the last step is the normal way to exit.
    let outcome = match outcome {
        Ok(DemoOutcome::Finished) if args.keep => {
            interrupt.next().await;
            Ok(DemoOutcome::Finished)
        }
        outcome => outcome,
    };

    if let Err(error) = &outcome {
        show::print_failure(&format!("{error:#}"))?;
        show::print_log_tails(&environment)?;
    }

    clean_up(&mut environment, &mut interrupt, args.cluster).await?;

    match outcome {
        Ok(DemoOutcome::Finished) => {
            show::heading(if args.cluster {
                "next, start each of your own hosts as root, and then run `cluster init` on the first:"
            } else {
                "next, start a host of your own as root (or try the demo with --cluster or --verbose):"
            })?;
            show::print_own_command(&["serve"])?;
            Ok(0)
        }
        Ok(DemoOutcome::Interrupted) => Ok(INTERRUPTED),
        // The error was printed above.
        Err(_) => Err(Failure {
            code: FAILED,
            error: None,
        }),
    }
}

async fn clean_up(
    environment: &mut DemoEnvironment,
    interrupt: &mut StopSignals,
    is_cluster: bool,
) -> Result<(), Failure> {
    print_line("")?;
    show::print_waiting("cleaning up")?;

    // On another Ctrl-C, stop waiting and let the background cleanup process finish.
    let cleaned = tokio::select! {
        cleaned = environment.shut_down() => cleaned,
        _ = interrupt.next() => Err(anyhow!("interrupted while cleaning up, the rest is being removed in the background")),
    };
    cleaned.map_err(to_failure)?;

    show::print_success("nothing of the demo is left: no process, mount, interface, firewall table, cgroup or file")?;
    if !is_cluster {
        print_line("    net.ipv4.ip_forward stays enabled, guarded by the table berth_forwarding if it was off")?;
    }
    Ok(())
}

/// Whether the demo finished or was interrupted.
enum DemoOutcome {
    Finished,
    Interrupted,
}

fn to_failure(error: anyhow::Error) -> Failure {
    Failure {
        code: FAILED,
        error: Some(error),
    }
}
