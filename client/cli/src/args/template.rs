//! Flags of `berth template`.

use std::path::PathBuf;

use clap::Args;

use super::keys::parse_duration;
use berth_services::follow::Debounce;

/// Render files from templates, and re-render them whenever the keys and services they read change.
///
/// Templates use Go syntax with confd's functions (getv, gets, ls, json, …), plus `service "web"` and
/// `services`. The new file is written next to the old one, checked, and then replaces it atomically, keeping
/// its mode and owner. On any error the old file is kept. Without TARGET the result is printed once.
///
/// confd resources (conf.d/*.toml) or a confd directory can be given instead of a template; their settings
/// override the flags.
///
/// Example: berth template haproxy.tmpl:/etc/haproxy/haproxy.cfg --check 'haproxy -c -f {{.src}}' --reload 'systemctl
/// reload haproxy'
#[derive(Debug, Clone, Args)]
pub(crate) struct TemplateArgs {
    /// Command that validates a new file, {{.src}}, before it replaces {{.dest}}
    #[arg(long, value_name = "COMMAND")]
    pub(crate) check: Option<String>,
    /// Command to run after output files have changed; if it contains {{.src}}, it runs once per changed file
    #[arg(long, value_name = "COMMAND")]
    pub(crate) reload: Option<String>,
    /// Render the files once and exit
    #[arg(long)]
    pub(crate) once: bool,
    /// File mode, such as 0640; defaults to the old file's mode, or 0644
    #[arg(long, value_name = "MODE", value_parser = parse_file_mode)]
    pub(crate) mode: Option<u32>,
    /// File owner; defaults to the old file's owner
    #[arg(long, value_name = "USER[:GROUP]", value_parser = parse_owner)]
    pub(crate) owner: Option<Owner>,
    /// Render once nothing has changed for MIN, but at most MAX after the first change
    #[arg(long, value_name = "MIN[:MAX]", value_parser = parse_wait, default_value = "100ms:2s")]
    pub(crate) wait: Debounce,
    /// Key prefix under which engines register containers
    #[arg(long, env, value_name = "KEY", default_value = "/services")]
    pub(crate) prefix: String,
    /// A template and its output file, or a confd resource or directory
    #[arg(required = true, value_name = "FILE[:TARGET]", value_parser = parse_template_pair)]
    pub(crate) templates: Vec<TemplateAndTarget>,
}

/// A template and its output file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TemplateAndTarget {
    pub(crate) file: PathBuf,
    pub(crate) target: Option<PathBuf>,
}

/// The user and group to set on a rendered file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) user: Option<u32>,
    pub(crate) group: Option<u32>,
}

fn parse_template_pair(text: &str) -> Result<TemplateAndTarget, &'static str> {
    let (file, target) = match text.split_once(':') {
        Some((file, target)) => (file, Some(target)),
        None => (text, None),
    };
    if file.is_empty() || target.is_some_and(str::is_empty) {
        return Err("it must be a file, or two with a colon between them");
    }
    Ok(TemplateAndTarget {
        file: PathBuf::from(file),
        target: target.map(PathBuf::from),
    })
}

fn parse_file_mode(text: &str) -> Result<u32, &'static str> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777);
    mode.ok_or("it must be an octal number such as 0640")
}

fn parse_owner(text: &str) -> Result<Owner, String> {
    let (user, group) = text.split_once(':').unwrap_or((text, ""));
    let not_found = |kind: &str, name: &str| format!("there is no {kind} {name:?}");
    let mut owner = Owner::default();
    if !user.is_empty() {
        let lookup = || nix::unistd::User::from_name(user).ok().flatten();
        let id = user.parse().ok().or_else(|| Some(lookup()?.uid.as_raw()));
        owner.user = Some(id.ok_or_else(|| not_found("user", user))?);
    }
    if !group.is_empty() {
        let lookup = || nix::unistd::Group::from_name(group).ok().flatten();
        let id = group.parse().ok().or_else(|| Some(lookup()?.gid.as_raw()));
        owner.group = Some(id.ok_or_else(|| not_found("group", group))?);
    }
    Ok(owner)
}

fn parse_wait(text: &str) -> Result<Debounce, &'static str> {
    let (quiet, max) = text.split_once(':').unwrap_or((text, text));
    let (quiet, max) = (parse_duration(quiet)?, parse_duration(max)?);
    if max < quiet {
        return Err("MAX must not be shorter than MIN");
    }
    Ok(Debounce { quiet, max_delay: max })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_template_flags() {
        let pair = |text| parse_template_pair(text).map(|pair| (pair.file, pair.target));
        assert_eq!(pair("a:b"), Ok(("a".into(), Some("b".into()))));
        assert_eq!(pair("a"), Ok(("a".into(), None)));
        assert!(pair("a:").is_err() && pair(":b").is_err());
        assert_eq!(
            (parse_file_mode("0640"), parse_file_mode("7777")),
            (Ok(0o640), Ok(0o7777))
        );
        assert!(parse_file_mode("888").is_err() && parse_file_mode("17777").is_err());
        let ids = |user, group| Ok(Owner { user, group });
        assert_eq!(parse_owner("root"), ids(Some(0), None));
        assert_eq!(parse_owner("7:8"), ids(Some(7), Some(8)));
        assert_eq!(parse_owner(":root"), ids(None, Some(0)));
        assert!(parse_owner("no-such-user").is_err());
        assert!(
            parse_wait("1s:2s").is_ok()
                && parse_wait("1s").is_ok()
                && parse_wait("2s:1s").is_err()
                && parse_wait("x").is_err()
        );
    }
}
