//! Why a command cannot be found that is there: the kernel says the same of it and of the program that it asks for.

use std::path::Path;

use berth_exec::{LaunchError, Root};
use berth_plan::{MountSource, Plan, StageStep};

use super::Actions;
use super::launch::launch_failure;
use crate::host::mounted::{below, holding};
use crate::model::container::Container;
use crate::model::error::{LaunchFailure, LaunchFailureKind};

/// What is read of a command, in bytes: the first line of a script, and where linkers name the loader of a program.
const BEGINNING: u64 = 4 << 10;

impl Actions {
    /// The failure of a start, with the program that is missing where the command itself is there.
    pub(super) fn start_failure(
        &self,
        error: LaunchError,
        container: &Container,
        plan: &Plan,
    ) -> LaunchFailure {
        let root = std::cell::OnceCell::new();
        explained(error, plan, &container.spec.working_dir, |path| {
            if let Some(mount) = holding(container, path) {
                if let MountSource::Host { path: file, .. } = &mount.source
                    && file.is_file()
                {
                    let folder = Root::at(file.parent()?).ok()?;
                    return folder
                        .beginning(&Path::new("/").join(file.file_name()?), BEGINNING)
                        .ok()?;
                }
                let (root, rest) = below(&self.shared.volumes, mount, path).ok()??;
                return root.beginning(&rest, BEGINNING).ok()?;
            }
            let root: &Option<Root> = root.get_or_init(|| self.mount_root(container).ok());
            root.as_ref()?.beginning(path, BEGINNING).ok()?
        })
    }
}

/// The same for a process in a container that runs, whose root is given.
pub(super) fn exec_failure(error: LaunchError, plan: &Plan, folder: &Path, root: &Root) -> LaunchFailure {
    explained(error, plan, folder, |path| {
        root.beginning(path, BEGINNING).ok()?
    })
}

/// Looks for the command as the kernel did, by a function that reads the beginning of a file.
fn explained(
    error: LaunchError,
    plan: &Plan,
    folder: &Path,
    read: impl Fn(&Path) -> Option<Vec<u8>>,
) -> LaunchFailure {
    let LaunchError::NotFound(name) = &error else {
        return launch_failure(error);
    };
    let mut candidates = plan.stage.iter().flat_map(|step| {
        if let StageStep::Exec(command) = step {
            command.candidates.as_slice()
        } else {
            &[]
        }
    });
    let beginning = candidates.find_map(|candidate| read(&folder.join(candidate)));
    match beginning.as_deref().and_then(missing) {
        Some(reason) => LaunchFailure {
            message: format!("exec: {name:?}: no such file or directory: {reason}"),
            kind: LaunchFailureKind::CommandNotFound,
        },
        None => launch_failure(error),
    }
}

/// What a file asks for that is there and cannot be found.
fn missing(beginning: &[u8]) -> Option<String> {
    if let Some(line) = beginning.strip_prefix(b"#!") {
        let line = line.split(|byte| matches!(byte, b'\n' | 0)).next()?;
        let program = line
            .trim_ascii_start()
            .split(|byte| matches!(byte, b' ' | b'\t'))
            .next()?;
        let program = String::from_utf8_lossy(program);
        return Some(if program.ends_with('\r') {
            format!(
                "its first line asks for {program:?}, since its lines end as those of Windows do: save it with the line ends \
                 of Linux"
            )
        } else {
            format!("its first line asks for {program:?}, which is not there")
        });
    }
    let texts = beginning.strip_prefix(b"\x7fELF")?.split(|byte| *byte == 0);
    let mut loaders =
        texts.filter(|text| text.starts_with(b"/") && text.windows(4).any(|part| part == b"/ld-"));
    let loader = String::from_utf8_lossy(loaders.next()?);
    Some(format!(
        "it asks for the loader {loader:?}, which is not there: it was built for another distribution than the image's"
    ))
}

#[cfg(test)]
mod tests {
    use super::missing;

    #[test]
    fn what_a_command_asks_for() {
        for (beginning, words) in [
            (
                &b"#!/bin/sh\r\necho\r\n"[..],
                Some(r#"asks for "/bin/sh\r", since its lines end as those of Windows do"#),
            ),
            (
                b"#! /bin/bash -e\n",
                Some(r#"asks for "/bin/bash", which is not there"#),
            ),
            (b"#!/bin/sh", Some(r#"asks for "/bin/sh", which is not there"#)),
            (
                b"\x7fELF\x02\0\0/lib64/ld-linux-x86-64.so.2\0",
                Some(r#"the loader "/lib64/ld-linux-x86-64.so.2""#),
            ),
            (b"\x7fELF\x02\0\0/usr/share\0", None),
            (b"echo\n", None),
            (b"", None),
        ] {
            let found = missing(beginning);
            let fits = match words {
                Some(words) => found.as_ref().is_some_and(|found| found.contains(words)),
                None => found.is_none(),
            };
            assert!(fits, "{found:?}");
        }
    }
}
