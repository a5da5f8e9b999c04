//! Words why a placed container has moved, waits, stays or is rejected.

use berth_wire::message::Message;
use berth_wire::reasons::{Pin, Reason};

use super::Cause;

causes! {
    /// What the scheduler has decided about a placed container, which is the subject of most of these texts.
    ContainerCause {
        // Why it is on its host.
        HolderReturned { host_name: String } => ("{host_name} was back before another host had started it"),
        MovedFromLostHost { host_name: String } => ("moved from {host_name}, which was lost"),
        MovedFromRemovedHost => ("moved from a host that was removed"),
        MovedByRebalance { host_name: String } => ("moved from {host_name}, to even out the hosts"),
        MovedByDrain { host_name: String } => ("moved from {host_name}, which was drained"),
        MovedWithVolumes { host_name: String } => ("moved from {host_name}, which was drained with its volumes"),
        MovedAfterRestore { host_name: String } => ("moved from {host_name}, to follow its restored volumes"),
        Reclaimed => ("its host had it when the store did not"),
        EndedDuringMove => ("its move was aborted: it had ended"),
        MoveAborted { target: String, cause: Cause } => ("its move to {target} was aborted: {}", cause),

        // Why a move was aborted.
        VolumesDidNotMove => ("its volumes did not move"),
        TargetLost => ("that host was lost"),
        ClusterChanged => ("the cluster has changed"),

        // What it waits for.
        WaitsForLostHost { host_name: String, stay: Cause } => ("waits for host {host_name}: {}", stay) =>
            Reason::LostHost {
                host: host_name.clone(),
                lacks_restart_policy: stay.to_message().reason() == Some(&Reason::NoRestartPolicy),
            },
        WaitsAfterMassLoss { host_name: String } => (
            "waits a minute for host {host_name}: most hosts have vanished at once"
        ),
        WaitsForConfirmation { host_name: String } => (
            "waits for host {host_name}: it has not confirmed its containers since the store was restored"
        ),
        WaitsForFittingHost { rejection: Cause } => ("waits: {}", rejection),
        WaitsForCommonHost { rejection: Cause } => ("waits to be on one host with its group: {}", rejection),
        WaitsForMovingContainers => ("waits for containers that it belongs to, which move"),
        WaitsForImage { host_name: String } => ("waits for {host_name} to fetch its image") =>
            Reason::Image { host: host_name.clone() },
        WaitsForVolume { volume: String } => ("waits for its volume {volume}"),
        WaitsForStart { host_name: String } => ("waits: {host_name} is starting it"),
        WaitsForRetry { host_name: String, error: Message } => ("waits: {host_name} tries again: {}", error) =>
            Reason::Retry,

        // Why it stays on its host. `member` names the container of a group that has several.
        Pinned { pin: Pin, member: Option<String> } => ("{}{}", pin, member.as_ref().map(|name| format!(" of {name}"))),
        ClientWaits { member: Option<String> } => ("a client waits for {} (--rm)", member.as_deref().unwrap_or("it")),
        NoRestartPolicy => ("no restart policy") => Reason::NoRestartPolicy,
        NotRunning => ("it does not run") => Reason::NotRunning,
        StartedAfterDrain => ("it was started after the drain; repeat berth drain to move it") =>
            Reason::StartedAfterDrain,
        HostWasSilent => ("its host was silent; repeat berth drain to move it") => Reason::HostWasSilent,
        ReplicaHasProblem { replica: String, problem: Cause, host_name: String } => (
            "its replica {replica} {} on {host_name}", problem
        ),
        AlreadyMoving => ("it is moving"),
        HostNotReady => ("its host does not respond"),
        WouldNotFailOver => ("it would not fail over"),

        // What has become of it after a move.
        Exited { code: i64 } => ("has exited with code {code}"),
        Unhealthy => ("is unhealthy"),

        // Why its create request is rejected.
        /// Docker's text. `holder` is `None` while a rename has claimed the name.
        NameInUse { name: String, holder: Option<String> } => (
            "Conflict. The container name \"/{name}\" is already in use by container \"{}\". You have to remove (or \
             rename) that container to be able to reuse that name.",
            holder.as_deref().unwrap_or("that is being renamed")
        ),
        AssignedHostLost { host_name: String } => ("host {host_name} has fallen silent"),
        AssignedHostSlow { host_name: String } => ("host {host_name} does not answer"),
        UnreadableRequest => ("the scheduler cannot read its request"),

        // Why a forecast finds that it would not fail over.
        /// `waits` is the stored text of one of the causes above.
        WouldWait { waits: String } => ("it {waits}"),
        PinnedByConstraint { rule: String } => ("constraint:{rule}"),
    }
}
