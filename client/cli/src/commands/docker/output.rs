//! Text formatting of tables, ages, ports and sizes. No I/O.

use berth_wire::clock::at_second;
use berth_wire::docker::{ContainerSummary, ImageHistoryItem, ImageSummary, PortSummary, SearchResult, SystemInfo};
use berth_wire::message;
use berth_wire::{duration, size};

use crate::plumbing::format::Row;
use crate::plumbing::table::TextTable;

/// Length of a truncated ID.
const SHORT_ID_LEN: usize = 12;

/// Length of a truncated command in listings.
const SHORT_COMMAND_LEN: usize = 20;

/// Whether listings truncate long values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ColumnWidth {
    /// Truncate IDs and commands.
    Short,
    /// No truncation.
    Full,
}

/// Formats the container table; `now` is in Unix seconds.
pub(crate) fn container_table(rows: &[ContainerSummary], width: ColumnWidth, now: i64) -> String {
    let mut table = TextTable::new(&[
        "CONTAINER ID",
        "IMAGE",
        "COMMAND",
        "CREATED",
        "STATUS",
        "PORTS",
        "NAMES",
    ]);
    for row in rows {
        let names: Vec<&str> = row.names.iter().map(|name| name.trim_start_matches('/')).collect();
        table.add_row([
            format_id(&row.id, width),
            format_image_name(&row.image, width),
            format!("\"{}\"", shorten(&row.command, SHORT_COMMAND_LEN, width)),
            format!("{} ago", duration::like_docker(now - row.created)),
            row.status.clone(),
            format_ports(&row.ports),
            names.join(","),
        ]);
    }
    table.render()
}

/// Formats a Unix timestamp like docker's client.
fn format_timestamp(seconds: i64) -> String {
    at_second(seconds).strftime("%F %T +0000 UTC").to_string()
}

/// Field names and column headers for `ps --format`.
pub(crate) const CONTAINER_COLUMN_HEADERS: [(&str, &str); 13] = [
    ("ID", "CONTAINER ID"),
    ("Names", "NAMES"),
    ("Image", "IMAGE"),
    ("Command", "COMMAND"),
    ("CreatedAt", "CREATED AT"),
    ("RunningFor", "CREATED"),
    ("Ports", "PORTS"),
    ("State", "STATE"),
    ("Status", "STATUS"),
    ("Size", "SIZE"),
    ("Labels", "LABELS"),
    ("Mounts", "MOUNTS"),
    ("Networks", "NETWORKS"),
];

/// A container's template fields, named as in docker; `now` is in Unix seconds.
pub(crate) fn container_row(row: &ContainerSummary, width: ColumnWidth, now: i64) -> Row {
    let names = row.names.iter().map(|name| name.trim_start_matches('/'));
    let labels = row.labels.iter().map(|(name, value)| format!("{name}={value}"));
    let networks = row.network_settings.networks.keys().cloned();
    let mounts = row.mounts.iter().map(|mount| {
        let name = if mount.name.is_empty() {
            &mount.source
        } else {
            &mount.name
        };
        name.clone()
    });

    vec![
        ("ID", format_id(&row.id, width)),
        ("Names", names.collect::<Vec<_>>().join(",")),
        ("Image", format_image_name(&row.image, width)),
        (
            "Command",
            format!("\"{}\"", shorten(&row.command, SHORT_COMMAND_LEN, width)),
        ),
        ("CreatedAt", format_timestamp(row.created)),
        (
            "RunningFor",
            format!("{} ago", duration::like_docker(now - row.created)),
        ),
        ("Ports", format_ports(&row.ports)),
        ("State", row.state.clone()),
        ("Status", row.status.clone()),
        ("Size", size::decimal(row.size_rw.unwrap_or_default())),
        ("Labels", labels.collect::<Vec<_>>().join(",")),
        ("Mounts", mounts.collect::<Vec<_>>().join(",")),
        ("Networks", networks.collect::<Vec<_>>().join(",")),
    ]
}

/// Field names and column headers for `images --format`.
pub(crate) const IMAGE_COLUMN_HEADERS: [(&str, &str); 7] = [
    ("ID", "IMAGE ID"),
    ("Repository", "REPOSITORY"),
    ("Tag", "TAG"),
    ("Digest", "DIGEST"),
    ("CreatedSince", "CREATED"),
    ("CreatedAt", "CREATED AT"),
    ("Size", "SIZE"),
];

/// One row of the image list: repository, tag and digest.
struct ImageNameRow {
    repository: String,
    tag: String,
    digest: String,
}

/// One row per tag, with its repository's digest, plus one per untagged digest; always at least one row.
fn image_name_rows(row: &ImageSummary) -> Vec<ImageNameRow> {
    const NONE_PLACEHOLDER: &str = "<none>";
    let digests: Vec<(&str, &str)> = row
        .repo_digests
        .iter()
        .filter_map(|name| name.split_once('@'))
        .collect();
    let tags: Vec<(&str, &str)> = row.repo_tags.iter().filter_map(|name| name.rsplit_once(':')).collect();

    let digest_of = |repository: &str| {
        let known = digests.iter().find(|(other, _)| *other == repository);
        known.map_or(NONE_PLACEHOLDER, |(_, digest)| digest).to_owned()
    };
    let tagged = tags.iter().map(|(repository, tag)| ImageNameRow {
        repository: (*repository).to_owned(),
        tag: (*tag).to_owned(),
        digest: digest_of(repository),
    });

    let untagged = digests
        .iter()
        .filter(|(repository, _)| tags.iter().all(|(other, _)| other != repository));
    let untagged = untagged.map(|(repository, digest)| ImageNameRow {
        repository: (*repository).to_owned(),
        tag: NONE_PLACEHOLDER.to_owned(),
        digest: (*digest).to_owned(),
    });

    let mut rows: Vec<ImageNameRow> = tagged.chain(untagged).collect();
    if rows.is_empty() {
        rows.push(ImageNameRow {
            repository: NONE_PLACEHOLDER.to_owned(),
            tag: NONE_PLACEHOLDER.to_owned(),
            digest: NONE_PLACEHOLDER.to_owned(),
        });
    }
    rows
}

/// An image's template fields, named as in docker, with one row per image name.
pub(crate) fn image_rows(row: &ImageSummary, width: ColumnWidth, now: i64) -> Vec<Row> {
    let fields = |name: ImageNameRow| {
        vec![
            ("ID", format_id(&row.id, width)),
            ("Repository", name.repository),
            ("Tag", name.tag),
            ("Digest", name.digest),
            (
                "CreatedSince",
                format!("{} ago", duration::like_docker(now - row.created)),
            ),
            ("CreatedAt", format_timestamp(row.created)),
            ("Size", size::decimal(row.size)),
        ]
    };
    image_name_rows(row).into_iter().map(fields).collect()
}

/// Flattens text to one line and truncates it if too long.
fn single_line(text: &str, width: ColumnWidth, max_chars: usize) -> String {
    let text = text.replace(['\n', '\t'], " ");
    if width == ColumnWidth::Full || text.chars().count() <= max_chars {
        return text;
    }
    text.chars().take(max_chars - 1).chain(['…']).collect()
}

/// Formats registry search results as a table.
pub(crate) fn format_search_results(rows: &[SearchResult], width: ColumnWidth) -> String {
    /// Length to which image descriptions are truncated in search results.
    const MAX_DESCRIPTION_CHARS: usize = 45;
    let mut table = TextTable::new(&["NAME", "DESCRIPTION", "STARS", "OFFICIAL"]);
    for row in rows {
        table.add_row([
            row.name.clone(),
            single_line(&row.description, width, MAX_DESCRIPTION_CHARS),
            row.star_count.to_string(),
            if row.is_official { "[OK]" } else { "" }.to_owned(),
        ]);
    }
    table.render()
}

/// Formats an image's build history; `now` is in Unix seconds.
pub(crate) fn history_table(steps: &[ImageHistoryItem], width: ColumnWidth, now: i64) -> String {
    /// Length to which Dockerfile instructions are truncated in the image history table.
    const MAX_INSTRUCTION_CHARS: usize = 45;
    let mut table = TextTable::new(&["IMAGE", "CREATED", "CREATED BY", "SIZE", "COMMENT"]);
    for step in steps {
        let by = single_line(&step.created_by, width, MAX_INSTRUCTION_CHARS);
        let created = if step.created > 0 {
            format!("{} ago", duration::like_docker(now - step.created))
        } else {
            "N/A".to_owned()
        };
        table.add_row([
            format_id(&step.id, width),
            created,
            by,
            size::decimal(step.size),
            step.comment.clone(),
        ]);
    }
    table.render()
}

/// Formats the image table, optionally with digests; `now` is in Unix seconds.
pub(crate) fn image_table(rows: &[ImageSummary], width: ColumnWidth, digests: bool, now: i64) -> String {
    let mut header = vec!["REPOSITORY", "TAG", "DIGEST", "IMAGE ID", "CREATED", "SIZE"];
    if !digests {
        header.remove(2);
    }
    let mut table = TextTable::new(&header);
    for row in rows {
        for name in image_name_rows(row) {
            let mut line = vec![
                name.repository,
                name.tag,
                name.digest,
                format_id(&row.id, width),
                format!("{} ago", duration::like_docker(now - row.created)),
                size::decimal(row.size),
            ];
            if !digests {
                line.remove(2);
            }
            table.add_row(line);
        }
    }
    table.render()
}

/// Formats the engine's system information.
pub(crate) fn format_info(info: &SystemInfo) -> String {
    let lines = [
        ("Name", info.name.clone()),
        ("ID", info.id.clone()),
        ("Server version", info.server_version.clone()),
        (
            "Containers",
            format!(
                "{} ({} running, {} stopped)",
                info.containers, info.containers_running, info.containers_stopped
            ),
        ),
        ("Images", info.images.to_string()),
        ("Storage driver", info.driver.clone()),
        ("Cgroup version", info.cgroup_version.clone()),
        ("Kernel", info.kernel_version.clone()),
        ("Operating system", info.operating_system.clone()),
        ("Architecture", info.architecture.clone()),
        ("CPUs", info.ncpu.to_string()),
        ("Memory", size::decimal(info.mem_total)),
        ("Data directory", info.docker_root_dir.clone()),
    ];

    let mut text = String::new();
    for (name, value) in lines.iter().filter(|(_, value)| !value.is_empty()) {
        text.push_str(&format!("{name}: {value}\n"));
    }
    for warning in info.warnings.iter().flatten() {
        let warning = info
            .remedies
            .message(warning.strip_prefix("WARNING: ").unwrap_or(warning));
        text.push_str(&crate::plumbing::terminal::laid_out(message!("warning: {}", warning)));
        text.push('\n');
    }
    text
}

/// Formats an ID in full or truncated form.
pub(crate) fn format_id(id: &str, width: ColumnWidth) -> String {
    match width {
        ColumnWidth::Full => id.to_owned(),
        ColumnWidth::Short => {
            let digits = id.strip_prefix("sha256:").unwrap_or(id);
            digits.chars().take(SHORT_ID_LEN).collect()
        }
    }
}

/// Formats an image reference for display; a `sha256:` reference is formatted as an image ID.
fn format_image_name(name: &str, width: ColumnWidth) -> String {
    if name.starts_with("sha256:") {
        format_id(name, width)
    } else {
        name.to_owned()
    }
}

fn shorten(text: &str, limit: usize, width: ColumnWidth) -> String {
    if width == ColumnWidth::Full || text.chars().count() <= limit {
        return text.to_owned();
    }
    let mut short: String = text.chars().take(limit - 1).collect();
    short.push('…');
    short
}

/// Formats a container's ports like docker's client. Consecutive ones are one range.
pub(crate) fn format_ports(ports: &[PortSummary]) -> String {
    let mut sorted = Vec::from_iter(ports);
    sorted.sort_by_key(|port| (&port.protocol, &port.ip, port.private_port, port.public_port));

    let ranges = sorted.chunk_by(|port, next| {
        let follows = |number: u16, next: u16| number.checked_add(1) == Some(next);
        let is_published_alike = match (port.public_port, next.public_port) {
            (Some(public), Some(next)) => follows(public, next),
            (public, next) => public == next,
        };
        (&port.protocol, &port.ip) == (&next.protocol, &next.ip)
            && follows(port.private_port, next.private_port)
            && is_published_alike
    });
    let mut texts = Vec::from_iter(ranges.map(|range| format_port_range(range[0], range[range.len() - 1])));
    texts.sort();
    texts.join(", ")
}

fn format_port_range(first: &PortSummary, last: &PortSummary) -> String {
    let numbers = |first: u16, last: u16| {
        if first == last {
            first.to_string()
        } else {
            format!("{first}-{last}")
        }
    };
    let inside = format!("{}/{}", numbers(first.private_port, last.private_port), first.protocol);
    match first.public_port.zip(last.public_port) {
        None => inside,
        Some((from, to)) if first.ip.contains(':') => format!("[{}]:{}->{inside}", first.ip, numbers(from, to)),
        Some((from, to)) => format!("{}:{}->{inside}", first.ip, numbers(from, to)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_container_table() {
        let row = ContainerSummary {
            id: "0123456789abcdef0123".to_owned(),
            names: vec!["/web".to_owned()],
            image: "app".to_owned(),
            command: "httpd -f -p 80 and so on and on".to_owned(),
            created: 1000,
            status: "Up 5 seconds".to_owned(),
            ports: vec![
                PortSummary {
                    ip: "0.0.0.0".to_owned(),
                    private_port: 80,
                    public_port: Some(8000),
                    protocol: "tcp".to_owned(),
                },
                PortSummary {
                    private_port: 53,
                    protocol: "udp".to_owned(),
                    ..PortSummary::default()
                },
            ],
            ..ContainerSummary::default()
        };
        assert_eq!(
            container_table(&[row], ColumnWidth::Short, 1005),
            "CONTAINER ID   IMAGE   COMMAND                  CREATED         STATUS         PORTS                          NAMES\n\
             0123456789ab   app     \"httpd -f -p 80 and …\"   5 seconds ago   Up 5 seconds   0.0.0.0:8000->80/tcp, 53/udp   web\n"
        );
        assert!(container_table(&[], ColumnWidth::Short, 0).starts_with("CONTAINER ID   IMAGE   COMMAND"));
    }

    #[test]
    fn consecutive_ports_are_one_range() {
        let port = |(ip, public_port, private_port): (&str, Option<u16>, u16)| PortSummary {
            ip: ip.to_owned(),
            private_port,
            public_port,
            protocol: "udp".to_owned(),
        };
        for (ports, expected) in [
            (vec![("", None, 2), ("", None, 1), ("", None, 4)], "1-2/udp, 4/udp"),
            (vec![("::", Some(7), 1), ("::", Some(8), 2)], "[::]:7-8->1-2/udp"),
            (
                vec![("::", Some(8), 1), ("::", Some(7), 2)],
                "[::]:7->2/udp, [::]:8->1/udp",
            ),
            (
                vec![("::", Some(7), 1), ("::1", Some(8), 2)],
                "[::1]:8->2/udp, [::]:7->1/udp",
            ),
            (vec![("", None, 65_535), ("", None, 65_534)], "65534-65535/udp"),
        ] {
            assert_eq!(format_ports(&Vec::from_iter(ports.into_iter().map(port))), expected);
        }
    }

    #[test]
    fn formats_image_table() {
        let row = ImageSummary {
            id: "sha256:0123456789abcdef".to_owned(),
            repo_tags: vec!["app:latest".to_owned(), "r:5000/app:1".to_owned()],
            created: 0,
            size: 1_234_567,
            ..ImageSummary::default()
        };
        assert_eq!(
            image_table(&[row], ColumnWidth::Short, false, 3600 * 5),
            "REPOSITORY   TAG      IMAGE ID       CREATED       SIZE\n\
             app          latest   0123456789ab   5 hours ago   1.23MB\n\
             r:5000/app   1        0123456789ab   5 hours ago   1.23MB\n"
        );
    }
}
