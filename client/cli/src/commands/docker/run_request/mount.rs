//! Parses `--mount`: the comma-separated fields of one mount.

use berth_wire::docker::{BindOptions, Mount, TmpfsOptions, VolumeDriver, VolumeOptions};
use berth_wire::size;

use super::{FlagError, flag_error};

pub(super) fn parse_mount_flags(texts: &[String]) -> Result<Vec<Mount>, FlagError> {
    let one = |text: &String| parse(text).map_err(|reason| flag_error("--mount", text, reason));
    texts.iter().map(one).collect()
}

/// Parses the value of one `--mount`: comma-separated fields such as `type=bind,source=/a,target=/b`.
fn parse(text: &str) -> Result<Mount, String> {
    let mut mount = Mount {
        kind: "volume".to_owned(),
        ..Mount::default()
    };
    let mut image_subpath = None;
    for field in split_csv_fields(text)? {
        let (key, value) = match field.split_once('=') {
            Some((key, value)) => (key.to_ascii_lowercase(), Some(value)),
            None => (field.to_ascii_lowercase(), None),
        };
        match (key.as_str(), value) {
            ("image-subpath", Some(value)) => image_subpath = Some(value.to_owned()),
            _ => set_mount_option(&mut mount, &key, value)?,
        }
    }

    if mount.target.is_empty() {
        return Err("target is required".to_owned());
    }
    let kind = mount.kind.as_str();
    for (given, wanted) in [
        (mount.bind_options.is_some(), "bind"),
        (mount.volume_options.is_some(), "volume"),
        (image_subpath.is_some(), "image"),
        (mount.tmpfs_options.is_some(), "tmpfs"),
    ] {
        if given && kind != wanted {
            return Err(format!("cannot mix '{wanted}-*' options with mount type '{kind}'"));
        }
    }

    if let Some(subpath) = image_subpath {
        volume_options_mut(&mut mount).subpath = subpath;
    }
    Ok(mount)
}

/// Applies one field of `--mount`. `value` is `None` for a bare key, which only a boolean option may be.
fn set_mount_option(mount: &mut Mount, key: &str, value: Option<&str>) -> Result<(), String> {
    let invalid = |value: &str| format!("invalid value for {key}: {value}");
    let boolean = || parse_bool(value).ok_or_else(|| invalid(value.unwrap_or("")));

    match (key, value) {
        ("readonly" | "ro", _) => mount.read_only = boolean()?,
        ("volume-nocopy", _) => volume_options_mut(mount).no_copy = boolean()?,
        ("bind-nonrecursive", _) => bind_options_mut(mount).non_recursive = boolean()?,
        (_, None) => return Err(format!("invalid field '{key}' must be a key=value pair")),

        ("type", Some(value)) => mount.kind = value.to_ascii_lowercase(),
        ("source" | "src", Some(value)) => value.clone_into(&mut mount.source),
        ("target" | "dst" | "destination", Some(value)) => value.clone_into(&mut mount.target),
        ("consistency", Some(value)) => mount.consistency = value.to_ascii_lowercase(),

        ("bind-propagation", Some(value)) => bind_options_mut(mount).propagation = value.to_ascii_lowercase(),
        ("bind-recursive", Some(value)) => {
            let options = bind_options_mut(mount);
            match value {
                "enabled" => {}
                "disabled" => options.non_recursive = true,
                "writable" => options.read_only_non_recursive = true,
                "readonly" => options.read_only_force_recursive = true,
                _ => return Err(invalid(value)),
            }
        }

        ("volume-subpath", Some(value)) => value.clone_into(&mut volume_options_mut(mount).subpath),
        ("volume-label", Some(value)) => {
            let (key, value) = value.split_once('=').unwrap_or((value, ""));
            volume_options_mut(mount)
                .labels
                .insert(key.to_owned(), value.to_owned());
        }
        ("volume-driver", Some(value)) => value.clone_into(&mut volume_driver_mut(mount).name),
        ("volume-opt", Some(value)) => {
            let (key, value) = value.split_once('=').unwrap_or((value, ""));
            volume_driver_mut(mount)
                .options
                .insert(key.to_owned(), value.to_owned());
        }

        ("tmpfs-size", Some(value)) => {
            let size = size::bytes(value).map_err(|_| invalid(value))?;
            tmpfs_options_mut(mount).size_bytes = size;
        }
        ("tmpfs-mode", Some(value)) => {
            tmpfs_options_mut(mount).mode = u32::from_str_radix(value, 8).map_err(|_| invalid(value))?;
        }

        (key, Some(_)) => return Err(format!("unknown option '{key}'")),
    }
    Ok(())
}

fn bind_options_mut(mount: &mut Mount) -> &mut BindOptions {
    mount.bind_options.get_or_insert_default()
}

fn volume_options_mut(mount: &mut Mount) -> &mut VolumeOptions {
    mount.volume_options.get_or_insert_default()
}

fn volume_driver_mut(mount: &mut Mount) -> &mut VolumeDriver {
    volume_options_mut(mount).driver_config.get_or_insert_default()
}

fn tmpfs_options_mut(mount: &mut Mount) -> &mut TmpfsOptions {
    mount.tmpfs_options.get_or_insert_default()
}

/// Parses a boolean option; a key without a value is true.
fn parse_bool(value: Option<&str>) -> Option<bool> {
    match value {
        None | Some("1" | "t" | "T" | "true" | "TRUE" | "True") => Some(true),
        Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Some(false),
        Some(_) => None,
    }
}

/// Splits CSV fields; a double-quoted field may contain commas and doubled quotes.
fn split_csv_fields(text: &str) -> Result<Vec<String>, String> {
    let mut fields = Vec::new();
    let mut chars = text.chars().peekable();
    loop {
        let mut field = String::new();
        if chars.next_if_eq(&'"').is_some() {
            loop {
                match chars.next() {
                    None => return Err("unterminated double quote".to_owned()),
                    Some('"') if chars.next_if_eq(&'"').is_none() => break,
                    Some(character) => field.push(character),
                }
            }
        }
        while let Some(character) = chars.next_if(|character| *character != ',') {
            field.push(character);
        }
        fields.push(field);
        if chars.next().is_none() {
            return Ok(fields);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_mount_flags() {
        let check = |text: &str| match parse(text) {
            Ok(mount) => format!("{} {:?} {} {}", mount.kind, mount.source, mount.target, mount.read_only),
            Err(error) => error,
        };
        for (text, expected) in [
            ("target=/a", "volume \"\" /a false"),
            ("type=bind,src=/x,dst=/a,ro", "bind \"/x\" /a true"),
            ("Type=TMPFS,destination=/a,readonly=0", "tmpfs \"\" /a false"),
            ("type=bind,\"source=/a,b\",target=/c", "bind \"/a,b\" /c false"),
            ("type=bind,\"source=/a\"\"b\",target=/c", "bind \"/a\\\"b\" /c false"),
            ("type=bind", "target is required"),
            ("", "invalid field '' must be a key=value pair"),
            ("target=/a,ro=maybe", "invalid value for ro: maybe"),
            ("target=/a,color=red", "unknown option 'color'"),
            ("target=/a,tmpfs-size=x", "invalid value for tmpfs-size: x"),
            (
                "target=/a,tmpfs-size=1m",
                "cannot mix 'tmpfs-*' options with mount type 'volume'",
            ),
            ("target=/a,\"source=b", "unterminated double quote"),
        ] {
            assert_eq!(check(text), expected, "{text}");
        }
        let full = parse(
            "type=volume,source=v,target=/d,volume-nocopy,volume-label=a=b,volume-driver=local,volume-opt=o=x,volume-subpath=s",
        )
        .expect("a mount");
        let options = full.volume_options.expect("options");
        assert!(options.no_copy && options.labels["a"] == "b" && options.subpath == "s");
        assert_eq!(options.driver_config.expect("a driver").options["o"], "x");
        let bound = parse("type=bind,source=/s,target=/d,bind-propagation=rslave,bind-recursive=readonly");
        let options = bound.expect("a mount").bind_options.expect("options");
        assert!(options.propagation == "rslave" && options.read_only_force_recursive);
        let memory = parse("type=tmpfs,target=/t,tmpfs-size=1m,tmpfs-mode=1770").expect("a mount");
        let options = memory.tmpfs_options.expect("options");
        assert_eq!((options.size_bytes, options.mode), (1_048_576, 0o1770));
    }
}
