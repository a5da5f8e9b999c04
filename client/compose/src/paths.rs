//! Resolves paths in Compose files against the project or home directory, without accessing the file system.

use std::path::{Component, Path, PathBuf};

/// The directories that relative and `~` paths resolve against.
#[derive(Debug, Clone)]
pub(crate) struct PathResolver {
    pub(crate) directory: PathBuf,
    pub(crate) home: Option<String>,
}

/// Lexically removes `.` and `..` from a path.
pub(crate) fn clean_path(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => {
                plain.pop();
            }
            Component::Prefix(_) | Component::RootDir | Component::Normal(_) => plain.push(part),
        }
    }
    plain
}

/// The way from one absolute path to another: `.`, `./data` or `../data`.
pub(crate) fn relative_path(from: &Path, to: &str) -> String {
    let (from, to) = (clean_path(from), clean_path(Path::new(to)));
    let common = from.iter().zip(&to).take_while(|(one, other)| one == other).count();
    let mut path: PathBuf = from.iter().skip(common).map(|_| "..").collect();
    if path.as_os_str().is_empty() {
        path.push(".");
    }
    path.extend(to.iter().skip(common));
    path.to_string_lossy().into_owned()
}

/// Whether two paths are equal, or one is below the other.
pub(crate) fn overlaps(one: &str, other: &str) -> bool {
    Path::new(one).starts_with(other) || Path::new(other).starts_with(one)
}

/// A socket is mounted writable, but holds no data.
pub(crate) fn is_written(source: &str, is_read_only: bool) -> bool {
    !is_read_only && !source.ends_with(".sock")
}

/// Whether a volume source is a host path rather than a volume name.
pub(crate) fn is_host_path(source: &str) -> bool {
    source.starts_with(['/', '.', '~'])
}

impl PathResolver {
    /// Resolves a path to an absolute one.
    pub(crate) fn resolve(&self, text: &str) -> PathBuf {
        let home = self.home.as_deref().filter(|_| text == "~" || text.starts_with("~/"));
        match home {
            Some(home) => clean_path(Path::new(&format!("{home}{}", &text[1..]))),
            None => clean_path(&self.directory.join(text)),
        }
    }

    pub(crate) fn resolve_to_string(&self, text: &str) -> String {
        self.resolve(text).to_string_lossy().into_owned()
    }

    /// Makes a build context absolute, unless it is a URL, a Git repository or a service reference.
    pub(crate) fn resolve_build_context(&self, text: &str) -> String {
        let remote_prefixes = ["git@", "github.com/", "service:"];
        if text.contains("://") || remote_prefixes.iter().any(|prefix| text.starts_with(prefix)) {
            text.to_owned()
        } else {
            self.resolve_to_string(text)
        }
    }

    /// Makes the source of `SOURCE:TARGET[:MODE]` absolute if it is a host path.
    pub(crate) fn resolve_volume_source(&self, text: &str) -> String {
        match text.split_once(':') {
            Some((source, rest)) if is_host_path(source) => format!("{}:{rest}", self.resolve_to_string(source)),
            Some(_) | None => text.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_become_absolute() {
        let base = PathResolver {
            directory: "/srv/app".into(),
            home: Some("/home/me".to_owned()),
        };
        for (text, expected) in [
            (".:/code", "/srv/app:/code"),
            ("./a/../b:/x:ro", "/srv/app/b:/x:ro"),
            ("../c:/x", "/srv/c:/x"),
            ("~/d:/x", "/home/me/d:/x"),
            ("~:/x", "/home/me:/x"),
            ("/e/:/x", "/e:/x"),
            ("/../../e:/x", "/e:/x"),
            ("data:/x", "data:/x"),
            ("/anonymous", "/anonymous"),
        ] {
            assert_eq!(base.resolve_volume_source(text), expected, "{text}");
        }
        assert_eq!(base.resolve_build_context("web"), "/srv/app/web");
        assert_eq!(
            base.resolve_build_context("https://h/x.git#main"),
            "https://h/x.git#main"
        );
    }
}
