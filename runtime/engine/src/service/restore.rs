//! Containers that no record tells of although their files are there: somebody has moved the records away, or they are damaged.
//! Each has a copy of its record beside its files, as it was when it was started last.

use std::collections::BTreeSet;

use berth_exec::AdoptedContainer;

use crate::host::directories::Directories;
use crate::model::container::{Status, UNKNOWN_EXIT_CODE};
use crate::service::records::Records;

/// Puts containers on record again: those that run, and all others too if there were no records at all. Their networks come
/// with them.
pub(crate) fn restore(records: &mut Records, directories: &Directories, adopted: &[AdoptedContainer]) {
    let running = adopted
        .iter()
        .filter(|adopted| adopted.parent_container.is_none());
    let running: BTreeSet<&str> = running.map(|adopted| adopted.id.as_str()).collect();
    for id in directories.visible_ids() {
        let is_lost = !records.has(&id) && (records.are_new() || running.contains(id.as_str()));
        let Some(copy) = is_lost.then(|| directories.record_backup(&id)).flatten() else {
            continue;
        };
        let (mut container, networks) = copy;
        // Its copy is of before that start. If it runs its engine finds that out; else nobody knows how it ended, or who wanted it to.
        let run = &mut container.run;
        run.status = Status::Exited;
        run.exit_code = UNKNOWN_EXIT_CODE;
        run.held = true;
        run.started_at = run.started_at.max(container.created);
        let mut written = Ok(());
        for network in &networks {
            if !records.has_network(&network.id) {
                written = written.and(records.save_network(network));
            }
        }
        written = written.and(records.save(&container));
        tracing::warn!(
            container = container.name,
            id,
            "no record tells of a container whose files are here: it is as it was at its last start"
        );
        if let Err(error) = written {
            tracing::error!(container = id, %error, "its record could not be written");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::UNIX_EPOCH;

    use super::*;
    use crate::model::container::{Container, Run};

    fn container(id: &str) -> Container {
        let image = berth_wire::docker::ImageConfig::default();
        let request = r#"{"Image":"app","Cmd":["true"]}"#;
        let request: berth_wire::docker::CreateRequest = serde_json::from_str(request).unwrap();
        let facts = berth_exec::detect_host_info().unwrap();
        let spec = berth_plan::resolve(&request, &image, id, id, &facts).unwrap();
        Container {
            id: id.to_owned(),
            name: id.to_owned(),
            created: 1,
            image: "app".to_owned(),
            image_id: String::new(),
            config: request.config,
            host_config: request.host_config,
            spec,
            run: Run::default(),
            attachments: Vec::new(),
            links: Vec::new(),
        }
    }

    #[test]
    fn stopped_containers_are_restored_only_if_all_records_are_lost() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directories = Directories::new(temp_dir.path().join("containers"));
        for id in ["runs", "rests"] {
            fs::create_dir_all(directories.path_of(id)).unwrap();
            directories.write_record_backup(&container(id), &[]).unwrap();
        }
        // One of an earlier engine has none.
        fs::create_dir_all(directories.path_of("old")).unwrap();
        let adopted = AdoptedContainer {
            id: "runs".to_owned(),
            pid: 7,
            started_at: UNIX_EPOCH,
            exit: None,
            parent_container: None,
        };
        let restored = || {
            let mut records = Records::open(temp_dir.path()).unwrap();
            restore(&mut records, &directories, std::slice::from_ref(&adopted));
            let all = records.load().unwrap().into_iter();
            all.map(|container| container.id).collect::<Vec<_>>()
        };
        assert_eq!(restored(), ["rests", "runs"]);
        let mut records = Records::open(temp_dir.path()).unwrap();
        for id in ["runs", "rests"] {
            records.remove(id).unwrap();
        }
        drop(records);
        assert_eq!(restored(), ["runs"], "what does not run may have been removed");
    }
}
