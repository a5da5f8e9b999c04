//! Flags of `berth template`.

use std::path::PathBuf;

use clap::Args;

use super::keys::parse_duration;
use berth_discovery::follow::Debounce;

/// Write files from templates, anew at each change of the keys and services that they read.
///
/// A template has Go's syntax, the functions of confd (getv, gets, ls, json, …), and `service "web"` and `services`. The new
/// file is written beside the old one, checked, and put in its place whole; its mode and owner stay. When something is wrong,
/// the old file stays. Without TARGET the text is printed, once.
///
/// Resources of confd (conf.d/*.toml), or its folder, are taken in place of a template; what they say goes before the flags.
///
/// Example: berth template haproxy.tmpl:/etc/haproxy/haproxy.cfg --check 'haproxy -c -f {{.src}}' --reload 'systemctl reload
/// haproxy'
#[derive(Debug, Clone, Args)]
pub(crate) struct TemplateArgs {
    /// Command that looks at a new file, {{.src}}, before it is put in the place of {{.dest}}
    #[arg(long, value_name = "COMMAND")]
    pub(crate) check: Option<String>,
    /// Command that runs after files have changed; with {{.src}}, for each of them
    #[arg(long, value_name = "COMMAND")]
    pub(crate) reload: Option<String>,
    /// Write the files and end
    #[arg(long)]
    pub(crate) once: bool,
    /// Mode of the files, such as 0640; that of the old file, or 0644, without it
    #[arg(long, value_name = "MODE", value_parser = mode)]
    pub(crate) mode: Option<u32>,
    /// Owner of the files; that of the old file without it
    #[arg(long, value_name = "USER[:GROUP]", value_parser = owner)]
    pub(crate) owner: Option<Owner>,
    /// Quiet time to wait for after a change, and the longest time to wait for it
    #[arg(long, value_name = "MIN[:MAX]", value_parser = parse_wait, default_value = "100ms:2s")]
    pub(crate) wait: Debounce,
    /// Directory of the store that engines register containers in
    #[arg(long, env, value_name = "KEY", default_value = "/services")]
    pub(crate) prefix: String,
    /// A template and the file that is made of it, or a resource or the folder of confd
    #[arg(required = true, value_name = "FILE[:TARGET]", value_parser = parse_template_pair)]
    pub(crate) templates: Vec<TemplatePair>,
}

/// A template and what is made of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TemplatePair {
    pub(crate) file: PathBuf,
    pub(crate) target: Option<PathBuf>,
}

/// Whose a file is to be.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) user: Option<u32>,
    pub(crate) group: Option<u32>,
}

fn parse_template_pair(text: &str) -> Result<TemplatePair, &'static str> {
    let (file, target) = match text.split_once(':') {
        Some((file, target)) => (file, Some(target)),
        None => (text, None),
    };
    if file.is_empty() || target.is_some_and(str::is_empty) {
        return Err("it must be a file, or two with a colon between them");
    }
    Ok(TemplatePair {
        file: PathBuf::from(file),
        target: target.map(PathBuf::from),
    })
}

fn mode(text: &str) -> Result<u32, &'static str> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777);
    mode.ok_or("it must be an octal number such as 0640")
}

fn owner(text: &str) -> Result<Owner, String> {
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
        return Err("the second time is the longer one");
    }
    Ok(Debounce {
        quiet,
        max_delay: max,
    })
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
        assert_eq!((mode("0640"), mode("7777")), (Ok(0o640), Ok(0o7777)));
        assert!(mode("888").is_err() && mode("17777").is_err());
        let ids = |user, group| Ok(Owner { user, group });
        assert_eq!(owner("root"), ids(Some(0), None));
        assert_eq!(owner("7:8"), ids(Some(7), Some(8)));
        assert_eq!(owner(":root"), ids(None, Some(0)));
        assert!(owner("no-such-user").is_err());
        assert!(
            parse_wait("1s:2s").is_ok()
                && parse_wait("1s").is_ok()
                && parse_wait("2s:1s").is_err()
                && parse_wait("x").is_err()
        );
    }
}
