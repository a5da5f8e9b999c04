//! confd-compatible template functions that read keys. Results are sorted by key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_wire::glob;
use gotmpl::{FuncMap, Value};

use super::reader::{StoreReader, normalize_key};
use super::scope::{KeyScope, KeyValuePairs};
use super::values::{Arguments, path_basename, register_function, string_value};

/// Registers the template functions that read store keys, such as `getv`, restricted to the keys in `scope`.
pub(super) fn register_functions(functions: &mut FuncMap, reader: &Arc<StoreReader>, scope: &KeyScope) {
    let scoped_reader = |reader: &Arc<StoreReader>| {
        let reader = Arc::clone(reader);
        let scope = scope.clone();
        move |args: Arguments<'_>, key: &str| scope.read_visible_keys(&reader, args, key)
    };

    for name in ["getv", "key", "keyOrDefault"] {
        let read_keys = scoped_reader(reader);
        let scope = scope.clone();
        register_function(functions, name, move |args| {
            let key = normalize_key(&args.string_at(0)?);
            match find_value(read_keys(args, &key)?, &key) {
                Some(value) => Ok(string_value(value)),
                None if args.values.len() > 1 => Ok(string_value(args.string_at(1)?)),
                None => Err(args.error(&format!("there is no key {}", scope.full_key(&key)))),
            }
        });
    }

    let read_keys = scoped_reader(reader);
    let scope = scope.clone();
    register_function(functions, "get", move |args| {
        let key = normalize_key(&args.string_at(0)?);
        match find_value(read_keys(args, &key)?, &key) {
            Some(value) => Ok(key_value_record(&key, &value)),
            None => Err(args.error(&format!("there is no key {}", scope.full_key(&key)))),
        }
    });

    for name in ["exists", "keyExists"] {
        let read_keys = scoped_reader(reader);
        register_function(functions, name, move |args| {
            let key = normalize_key(&args.string_at(0)?);
            Ok(Value::Bool(find_value(read_keys(args, &key)?, &key).is_some()))
        });
    }

    let read_keys = scoped_reader(reader);
    register_function(functions, "gets", move |args| {
        let found = matching_keys(args, &read_keys)?;
        let pairs = found.iter().map(|(key, value)| key_value_record(key, value));
        Ok(pairs.collect::<Vec<_>>().into())
    });

    let read_keys = scoped_reader(reader);
    register_function(functions, "getvs", move |args| {
        let found = matching_keys(args, &read_keys)?;
        let mut values: Vec<String> = found.into_iter().map(|(_, value)| value).collect();
        values.sort();
        Ok(values.iter().map(string_value).collect::<Vec<_>>().into())
    });

    for (name, only_directories) in [("ls", false), ("lsdir", true)] {
        let read_keys = scoped_reader(reader);
        register_function(functions, name, move |args| {
            let key = normalize_key(&args.string_at(0)?);
            let names = child_names(&read_keys(args, &key)?, &key, only_directories);
            Ok(names.iter().map(string_value).collect::<Vec<_>>().into())
        });
    }
}

fn find_value(files: KeyValuePairs, key: &str) -> Option<String> {
    files.into_iter().find(|(name, _)| name == key).map(|(_, value)| value)
}

/// A key-value record with confd's field names.
fn key_value_record(key: &str, value: &str) -> Value {
    BTreeMap::from([
        ("Key".to_owned(), string_value(key)),
        ("Value".to_owned(), string_value(value)),
    ])
    .into()
}

/// The keys and values that match a glob such as `/app/*/port`.
fn matching_keys(
    args: Arguments<'_>,
    read_keys: impl Fn(Arguments<'_>, &str) -> Result<KeyValuePairs, gotmpl::TemplateError>,
) -> Result<KeyValuePairs, gotmpl::TemplateError> {
    let pattern = normalize_key(&args.string_at(0)?);
    let fixed = pattern
        .split('/')
        .take_while(|part| !part.contains(['*', '?', '[', '\\']));
    let fixed: Vec<&str> = fixed.collect();
    let mut found = read_keys(args, &normalize_key(&fixed.join("/")))?;
    found.retain(|(key, _)| glob::matches_path(&pattern, key));
    Ok(found)
}

/// The names of the direct children of `directory`. If it is a plain key instead, returns its last path segment.
fn child_names(files: &[(String, String)], directory: &str, only_directories: bool) -> BTreeSet<String> {
    let names = files.iter().filter_map(|(key, _)| {
        if key == directory {
            return (!only_directories).then(|| path_basename(key).to_owned());
        }
        let below = key.strip_prefix(directory.trim_end_matches('/'))?.strip_prefix('/')?;
        match below.split_once('/') {
            Some((name, _)) => Some(name.to_owned()),
            None => (!only_directories).then(|| below.to_owned()),
        }
    });
    names.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listings_have_names_only() {
        let files = ["/a/b/c", "/a/b/d", "/a/e"].map(|key| (key.to_owned(), String::new()));
        let list = |directory, only| {
            child_names(&files, directory, only)
                .into_iter()
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(list("/a", false), "b e");
        assert_eq!(list("/a", true), "b");
        assert_eq!(list("/", false), "a");
        assert_eq!(
            child_names(&files[2..], "/a/e", false).into_iter().collect::<Vec<_>>(),
            ["e"]
        );
        assert!(child_names(&files[2..], "/a/e", true).is_empty());
    }
}
