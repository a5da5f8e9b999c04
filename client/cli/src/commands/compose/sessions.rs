//! The Compose commands on one container of a service: `exec`, `attach`, `commit` and `export`.

use std::io::IsTerminal as _;

use berth_compose::{has_unknown_state, replica_number, service_name_of};
use berth_wire::docker::ContainerSummary;

use super::ProjectContext;
use super::operations::service_containers;
use crate::args::{
    AttachArgs, CommitArgs, ComposeAttachArgs, ComposeCommitArgs, ComposeExecArgs, ComposeExportArgs, ExecArgs,
    ExportContainerArgs, GlobalFlags, ServiceContainer,
};
use crate::commands::docker::containers::{attach, files};
use crate::plumbing::exit::{Failure, Outcome};

/// The service's running container with this replica number, or its first running one.
pub(super) fn running_container<'a>(
    containers: &'a [ContainerSummary],
    service: &str,
    index: Option<u32>,
) -> Result<&'a ContainerSummary, Failure> {
    let own = containers
        .iter()
        .filter(|container| service_name_of(container) == service);
    let running = own.filter(|container| container.state == "running" || has_unknown_state(container));
    let matching = running.filter(|container| index.is_none_or(|index| replica_number(container) == index));
    let first = matching.min_by_key(|container| (has_unknown_state(container), replica_number(container)));
    first.ok_or_else(|| match index {
        Some(index) => Failure::usage(format!("service {service:?} has no running container {index}")),
        None => Failure::usage(format!("service {service:?} is not running")),
    })
}

pub(super) fn has_terminal() -> bool {
    std::io::stdin().is_terminal() && std::io::stdout().is_terminal()
}

/// `berth compose exec`.
pub(super) async fn exec(global: &GlobalFlags, context: &ProjectContext, args: &ComposeExecArgs) -> Outcome {
    let containers = context.state(&[args.service().to_owned()]).await?.containers();
    let container = running_container(&containers, args.service(), args.index)?;
    let mut exec = ExecArgs::new(&container.id, args.command());
    exec.tty = args.terminal.allows_tty() && !args.detach && has_terminal();
    exec.interactive = args.terminal.reads_input();
    exec.detach = args.detach;
    exec.env.clone_from(&args.env);
    exec.workdir.clone_from(&args.workdir);
    exec.user.clone_from(&args.user);
    exec.privileged = args.privileged;
    attach::exec(global, exec).await
}

/// The ID of the container that a command names, which need not run unless `must_run` is set.
async fn find_container(context: &ProjectContext, named: &ServiceContainer, must_run: bool) -> Result<String, Failure> {
    let services = std::slice::from_ref(&named.service);
    let containers = context.state(services).await?.containers();
    let running = running_container(&containers, &named.service, named.index);
    let mut others = service_containers(&containers, services).into_iter();
    let other = others.find(|one| !must_run && named.index.is_none_or(|index| replica_number(one) == index));
    Ok(running.or_else(|error| other.ok_or(error))?.id.clone())
}

/// `berth compose attach`.
pub(super) async fn attach(global: &GlobalFlags, context: &ProjectContext, args: ComposeAttachArgs) -> Outcome {
    let args = AttachArgs {
        container: find_container(context, &args.container, true).await?,
        no_stdin: args.no_stdin,
        detach_keys: args.detach_keys,
        sig_proxy: args.sig_proxy,
    };
    attach::attach(global, args).await
}

/// `berth compose commit`.
pub(super) async fn commit(global: &GlobalFlags, context: &ProjectContext, args: ComposeCommitArgs) -> Outcome {
    let args = CommitArgs {
        container: find_container(context, &args.container, false).await?,
        reference: args.reference,
        author: args.author,
        change: args.change,
        message: args.message,
        pause: args.pause,
    };
    files::commit(global, args).await
}

/// `berth compose export`.
pub(super) async fn export(global: &GlobalFlags, context: &ProjectContext, args: ComposeExportArgs) -> Outcome {
    let args = ExportContainerArgs {
        container: find_container(context, &args.container, false).await?,
        file: args.file,
        _output: args.output,
    };
    files::export(global, args).await
}
