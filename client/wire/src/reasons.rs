//! The texts that programs act on. One template both writes and parses each of them.
//!
//! They are stored, and exchanged with older hosts and clients, so rewording one changes a data format.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What a [`Message`] says, as far as a program acts on it. Hosts are given by name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Reason {
    // Why a container or slot does not leave its host.
    /// Its data is there.
    Volume {
        /// The volume's name.
        name: String,
    },
    /// No other host can take it.
    NoHostFits,
    /// Nothing would start it after a reboot, so nothing starts it elsewhere.
    NoRestartPolicy,
    /// It does not run.
    NotRunning,
    /// It did not run when its host was drained.
    StartedAfterDrain,
    /// It did not fail over while its host was down.
    HostWasSilent,

    // What a container or slot waits for.
    /// It does not fail over from its lost host.
    LostHost {
        /// That host.
        host: String,
        /// Whether [`Self::NoRestartPolicy`] is all that keeps it there.
        lacks_restart_policy: bool,
    },
    /// Its volume is on a lost host.
    LostVolume {
        /// That host.
        host: String,
        /// The volume's name.
        volume: String,
    },
    /// Its next host is fetching its image.
    Image {
        /// That host.
        host: String,
    },
    /// An attempt has failed, and is repeated for as long as it fails.
    Retry,
    /// Better data exists, or existed, elsewhere. Hosts repeat a start that has failed for this reason.
    AwaitsData,

    // Why a task, a deploy or a backup has failed.
    /// The task has exceeded its `berth.timeout`.
    TimedOut,
    /// A task of the deploy has failed.
    TaskFailed {
        /// The task's ID as Docker shows it, with which its container's ID begins.
        task: String,
    },
    /// The backups of some data have failed or are overdue.
    BackupsFail,

    // Why a request is rejected.
    /// The host belongs to no cluster.
    NoCluster,
    /// The role of the caller's grant does not allow it.
    RoleTooLow,
    /// The caller is a user of the host who may not use its engine.
    OrdinaryUser,

    /// Nothing that a program acts on.
    #[serde(other)]
    Other,
}

/// Declares enums whose variants each have a template, with one `{}` per field.
macro_rules! codecs {
    ($($(#[$doc:meta])* $name:ident { $($variant:ident $(($($field:ident),+))? = $template:literal,)+ })+) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name<'a> {
            $(#[doc = $template] $variant $(($(#[doc = stringify!($field)] &'a str),+))?,)+
        }

        impl<'a> $name<'a> {
            /// The first variant whose template matches all of `text`; `None` for a text that only people read.
            #[must_use]
            pub fn parse(text: &'a str) -> Option<Self> {
                $(if let Some([$($($field),+)?]) = match_template($template, text) {
                    return Some(Self::$variant $(($($field),+))?);
                })+
                None
            }
        }

        impl fmt::Display for $name<'_> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self {
                    $(Self::$variant $(($($field),+))? => write!(f, $template $($(, $field)+)?),)+
                }
            }
        }
    )+};
}

/// The fields of `text`. Only the last one may contain the part of the template that follows it.
fn match_template<'a, const N: usize>(template: &str, text: &'a str) -> Option<[&'a str; N]> {
    let mut literals = template.split("{}");
    let mut rest = text.strip_prefix(literals.next()?)?;
    let mut fields = [""; N];
    for (index, literal) in literals.enumerate() {
        (fields[index], rest) = if index + 1 == N {
            (rest.strip_suffix(literal)?, "")
        } else {
            rest.split_once(literal)?
        };
    }
    rest.is_empty().then_some(fields)
}

codecs! {
    /// What keeps a container or slot on a host. A drain gives it as the reason to stay.
    Pin {
        OfAskedHost(path_or_device) = "{} of the host that was asked",
        Volume(name) = "volume {}",
        Address(address) = "address {}",
        Container(reference) = "container {}",
    }

    /// Why a container or slot without a [`Pin`] does not leave its host.
    Stay {
        NoHostFits(reasons) = "no host fits: {}",
        NoRestartPolicy = "no restart policy",
        NotRunning = "it does not run",
        StartedAfterDrain = "it was started after the drain; repeat berth drain to move it",
        HostWasSilent = "its host was silent; repeat berth drain to move it",
    }

    /// What a container or slot waits for.
    Wait {
        CreateRetry(host, error) = "waits: {} tries again: {}",
        MoveRetry(obstacle) = "cannot move yet and tries again: {}",
        PlacementRetry(reason) = "is pending and tries again: {}",
        TaskRetry(error) = "failed and tries again: {}",
        LostHost(host, pin_or_stay) = "waits for host {}: {}",
        LostVolume(host, volume) = "waits for host {}, which has its volume {}",
        Image(host) = "waits for {} to fetch its image",
    }

    /// What a move adds to the reasons for a container's placement.
    MoveNote {
        Origin(host, cause) = "moved from {}, {}",
        LeftData(paths, host) = "the data of its anonymous volume at {} stays on {}",
    }

    /// What a container or slot would do if its host were lost.
    Failover {
        Waits(cause) = "it waits for that host: {}",
        ToStandby(host) = "it moves; {} keeps its image ready",
        AsNewTask = "it moves, as a new task, if another host fits",
        Conditional(condition) = "it moves {}",
    }

    /// Why a task has failed.
    TaskError {
        TimedOut(limit) = "timed out after {}",
    }

    /// Why a deploy has failed.
    DeployFailure {
        RolledBack(cause) = "update rolled back: {}",
        Task(id, error) = "task {} failed: {}",
    }

    /// An error of the cluster API that clients act on.
    ApiError {
        NoCluster(advice) = "this host belongs to no cluster: {}",
        PortOfService(port, service, id, usage) = "port '{}' is already in use by service '{}' ({}) as {}",
        RouteOfService(route, service) = "berth.https: {} is already routed to service {}",
        AliasOfService(alias, service) = "the container name {} is already in use by service '{}'",
    }

    /// A line of a forecast that every deploy repeats, while it says the others only when they are new.
    Unsaved {
        Failing(data) = "not backed up: {} (failed or overdue). See why: `berth volume snapshots`",
    }

    /// An entry among the problems of the cluster network.
    NetworkProblem {
        NotChecked(host, error) = "{}: not checked: {}",
        OfHost(host, problem) = "{}: {}",
    }

    /// The reason of a healthy registration.
    RegistrationWarning {
        InvalidName(quoted_name, cause) = "found under its own name only: {} cannot be a service, for {}",
    }
}

impl Wait<'_> {
    /// Whether an attempt has failed, and is repeated for as long as it fails.
    #[must_use]
    pub fn is_retry(self) -> bool {
        matches!(
            self,
            Self::CreateRetry(..) | Self::MoveRetry(_) | Self::PlacementRetry(_) | Self::TaskRetry(_)
        )
    }
}

impl<'a> DeployFailure<'a> {
    /// The failures in a message and in its chain of causes.
    pub fn chain(message: &'a str) -> impl Iterator<Item = Self> {
        std::iter::successors(Some(message), |text| Some(text.split_once(": ")?.1)).filter_map(Self::parse)
    }
}

impl<'a> NetworkProblem<'a> {
    /// The entry which says that the host of this name was not checked.
    #[must_use]
    pub fn find_unchecked(problems: &'a [String], host: &str) -> Option<Self> {
        let mut problems = problems.iter().filter_map(|text| Self::parse(text));
        problems.find(|problem| matches!(problem, Self::NotChecked(name, _) if *name == host))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    macro_rules! assert_round_trips {
        ($name:ident: $($text:literal => $value:expr,)+) => {$(
            assert_eq!($name::parse($text), Some($value));
            assert_eq!($value.to_string(), $text);
        )+};
    }

    // The texts in these tests are those that deployed hosts write. Do not adapt them to a new template.
    #[test]
    fn placement_texts_round_trip() {
        assert_round_trips! { Pin:
            "path /srv/a b of the host that was asked" => Pin::OfAskedHost("path /srv/a b"),
            "volume data" => Pin::Volume("data"),
            "address 2001:db8::1" => Pin::Address("2001:db8::1"),
            "container db" => Pin::Container("db"),
        }
        assert_round_trips! { Stay:
            "no host fits: answers: not a; 1 GiB free: not b" =>
                Stay::NoHostFits("answers: not a; 1 GiB free: not b"),
            "no restart policy" => Stay::NoRestartPolicy,
            "it does not run" => Stay::NotRunning,
            "it was started after the drain; repeat berth drain to move it" => Stay::StartedAfterDrain,
            "its host was silent; repeat berth drain to move it" => Stay::HostWasSilent,
        }
        assert_round_trips! { Wait:
            "waits: a tries again: exec: not found" => Wait::CreateRetry("a", "exec: not found"),
            "cannot move yet and tries again: full" => Wait::MoveRetry("full"),
            "is pending and tries again: " => Wait::PlacementRetry(""),
            "failed and tries again: task: non-zero exit (1)" => Wait::TaskRetry("task: non-zero exit (1)"),
            "waits for host a: no restart policy" => Wait::LostHost("a", "no restart policy"),
            "waits for host b, which has its volume data" => Wait::LostVolume("b", "data"),
            "waits for host to fetch its image" => Wait::Image("host"),
        }
        assert_round_trips! { MoveNote:
            "moved from a, which was drained" => MoveNote::Origin("a", "which was drained"),
            "the data of its anonymous volume at /a, /b stays on c" => MoveNote::LeftData("/a, /b", "c"),
        }
        assert!(
            MoveNote::LeftData("/a", "c")
                .to_string()
                .starts_with(crate::cluster::LEFT_DATA)
        );
        assert_round_trips! { Failover:
            "it waits for that host: volume data" => Failover::Waits("volume data"),
            "it moves; b keeps its image ready" => Failover::ToStandby("b"),
            "it moves, as a new task, if another host fits" => Failover::AsNewTask,
            "it moves when another host fits; none does now" =>
                Failover::Conditional("when another host fits; none does now"),
        }
    }

    #[test]
    fn failure_texts_round_trip() {
        assert_round_trips! { DeployFailure:
            "update rolled back: no progress for 600s" => DeployFailure::RolledBack("no progress for 600s"),
            "task 1f failed: mount failed: full" => DeployFailure::Task("1f", "mount failed: full"),
        }
        assert_round_trips! { ApiError:
            "this host belongs to no cluster: berth up creates one, berth join joins one" =>
                ApiError::NoCluster("berth up creates one, berth join joins one"),
            "port '80' is already in use by service 'shop_web' (1f) as an ingress port" =>
                ApiError::PortOfService("80", "shop_web", "1f", "an ingress port"),
            "berth.https: a.example/api is already routed to service shop_web" =>
                ApiError::RouteOfService("a.example/api", "shop_web"),
            "the container name db is already in use by service 'shop_db'" =>
                ApiError::AliasOfService("db", "shop_db"),
        }
        assert_round_trips! { NetworkProblem:
            "b: not checked: timed out" => NetworkProblem::NotChecked("b", "timed out"),
            "b: the host is lost" => NetworkProblem::OfHost("b", "the host is lost"),
        }
        assert_round_trips! { RegistrationWarning:
            "found under its own name only: \"a/b\" cannot be a service, for it has a slash" =>
                RegistrationWarning::InvalidName("\"a/b\"", "it has a slash"),
        }
    }

    #[test]
    fn a_template_must_match_the_whole_text() {
        assert_eq!(Stay::parse(""), None);
        assert_eq!(Stay::parse("it does not run yet"), None);
        assert_eq!(Pin::parse("path /volume data"), None);
        assert_eq!(Wait::parse("waits for host a"), None);
        assert_eq!(MoveNote::parse("moved from a host that was removed"), None);
    }

    #[test]
    fn a_failed_task_is_found_among_the_causes() {
        let message = "update rolled back: no progress for 5s: task 1f failed: full";
        assert_eq!(
            DeployFailure::chain(message).last(),
            Some(DeployFailure::Task("1f", "full"))
        );
    }
}
