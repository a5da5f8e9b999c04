//! The problems of backups.

use berth_wire::backups::report::{BackupRow, ProblemKind as BackupFault, RowState};
use berth_wire::problems::{ProblemKind, Severity, Subject, SubjectKind};

use super::cluster::cluster_subject;
use super::findings::Findings;
use super::hosts;
use crate::causes::problems::{Advice, HostProblem};
use crate::causes::{BackupCause, NotSaving};
use crate::report::backups::{backup_report, turning_points, why_off};
use crate::schema::State;
use crate::schema::backups::CLUSTER;

pub(super) fn examine(state: &State, findings: &mut Findings) {
    match why_off(state) {
        // Nobody has chosen this.
        Some((_, NotSaving::Recovered)) => {
            findings
                .add(
                    ProblemKind::BackupWarning,
                    cluster_subject(),
                    Severity::Warning,
                    HostProblem::BackupsNotResumed,
                )
                .advise([Advice::StartBackups]);
        }
        Some((_, why)) => findings.notes.push(BackupCause::NotSaving { why }.into()),
        None => examine_saving(state, findings),
    }
}

fn examine_saving(state: &State, findings: &mut Findings) {
    for time in turning_points(state) {
        findings.clock.wake_at(time);
    }

    let is_current = true;
    let report = backup_report(state, findings.clock.now, is_current);
    for problem in &report.problems {
        let (kind, severity) = if problem.kind == BackupFault::Damage {
            (ProblemKind::BackupFailing, Severity::Serious)
        } else if problem.kind == BackupFault::Maintenance {
            (ProblemKind::BackupWarning, Severity::Warning)
        } else {
            continue;
        };
        // The text of these is a fixed one.
        findings
            .add(kind, cluster_subject(), severity, &problem.text)
            .quote(&problem.cause)
            .advise([Advice::ListSnapshots]);
    }
    for row in &report.rows {
        examine_row(state, row, findings);
    }
}

fn examine_row(state: &State, row: &BackupRow, findings: &mut Findings) {
    let host_name = (row.name != CLUSTER).then(|| row.host.clone());
    let holder = host_name.as_ref().and_then(|name| hosts::id_of(state, name));
    let subject = match host_name {
        Some(_) => Subject::new(SubjectKind::Volume, &row.name),
        None => cluster_subject(),
    };

    let (kind, severity, cause) = match row.state {
        RowState::Ok | RowState::Pending | RowState::Off => return,
        RowState::Unknown => (
            ProblemKind::BackupWarning,
            Severity::Warning,
            HostProblem::BackupUnscheduled { host_name },
        ),
        RowState::Failed => (
            ProblemKind::BackupFailing,
            Severity::Warning,
            HostProblem::BackupFailed { host_name },
        ),
        RowState::Overdue => (
            ProblemKind::BackupFailing,
            Severity::Serious,
            HostProblem::BackupOverdue { host_name },
        ),
    };
    if let Some(host) = holder.filter(|host| state.is_host_lost(host)) {
        return findings.blame_host(host, subject, severity);
    }
    findings
        .add(kind, subject, severity, cause)
        .quote(&row.error)
        .advise([Advice::ListSnapshots]);
}
