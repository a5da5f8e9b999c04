//! Tests of permissions, using examples from etcd's tests, and of size limits.

use super::{Access, Auth, AuthChange, AuthOutcome, MAX_AUTH_BYTES, MAX_AUTH_NAME_BYTES, Permissions, Role};
use crate::{Command, Kind, Store, StoreError, code, restore};

fn to_strings(list: &[&str]) -> Vec<String> {
    list.iter().map(|text| (*text).to_owned()).collect()
}

fn permissions(read: &[&str], write: &[&str]) -> Permissions {
    Permissions {
        read: Some(to_strings(read)),
        write: Some(to_strings(write)),
    }
}

fn create_role_change(name: &str, read: &[&str], write: &[&str]) -> AuthChange {
    AuthChange::CreateRole(Role {
        name: name.to_owned(),
        permissions: permissions(read, write),
    })
}

fn create_user_change(name: &str, roles: &[&str]) -> AuthChange {
    AuthChange::CreateUser {
        name: name.to_owned(),
        hash: Some("hash".to_owned()),
        roles: to_strings(roles),
    }
}

fn apply_auth_change(store: &mut Store, change: AuthChange) -> Result<AuthOutcome, StoreError> {
    let command = Command::from(Kind::Auth(change));
    assert_eq!(Command::decode(&command.encode()), Ok(command.clone()));
    let applied = store.apply(&command)?;
    assert!(applied.events.is_empty());
    let restored = restore(store.snapshot_chunks()).expect("a snapshot");
    assert_eq!(restored.digest(), store.digest());
    assert_eq!(restored.auth(), store.auth());
    Ok(applied.auth.expect("an outcome"))
}

fn store_with(changes: Vec<AuthChange>) -> Store {
    let mut store = Store::new();
    for each in changes {
        apply_auth_change(&mut store, each).expect("a change");
    }
    store
}

#[test]
fn patterns_match_as_in_etcd() {
    let read = ["/foodir/*", "/fookey"];
    let write = ["/bardir/*", "/barkey"];
    let store = store_with(vec![
        create_role_change("r", &read, &write),
        create_user_change("u", &["r", "nobody"]),
    ]);
    let auth = store.auth();
    let user = auth.effective_user("u").expect("a user");
    let may = |path: &str, access, recursive| auth.permits(&user, path.as_bytes(), access, recursive);
    for (path, recursive, access) in [
        ("/foodir/foo/bar", false, Access::Read),
        ("/foodir/", false, Access::Read),
        ("/fookey", false, Access::Read),
        ("/foodir/", true, Access::Read),
        ("/foodir/foo", true, Access::Read),
        ("/bardir/bar/foo", false, Access::Write),
        ("/barkey", false, Access::Write),
        ("/bardir/x", true, Access::Write),
    ] {
        let other = if access == Access::Read {
            Access::Write
        } else {
            Access::Read
        };
        assert!(may(path, access, recursive), "{path}");
        assert!(!may(path, other, recursive), "{path}");
    }
    for (path, recursive) in [
        ("/foodir", false),
        ("/foodir", true),
        ("/fookey", true),
        ("/fookey/", false),
        ("", false),
    ] {
        assert!(!may(path, Access::Read, recursive), "{path}");
    }
}

#[test]
fn key_access_is_determined_by_roles() {
    for (roles, key, below) in [
        (vec![("r", "/foo")], true, false),
        (vec![("r", "/foo*")], true, true),
        (vec![("r", "/bar"), ("s", "/foo")], true, false),
        (vec![("r", "/bar*")], false, false),
        (vec![("r", "/f*o")], false, false),
    ] {
        let names: Vec<&str> = roles.iter().map(|(name, _)| *name).collect();
        let mut changes: Vec<AuthChange> = roles
            .iter()
            .map(|(name, pattern)| create_role_change(name, &[pattern], &[]))
            .collect();
        changes.push(create_user_change("u", &names));
        let store = store_with(changes);
        let user = store.auth().effective_user("u").expect("a user");
        let may = |recursive| store.auth().permits(&user, b"/foo", Access::Read, recursive);
        assert_eq!((may(false), may(true)), (key, below), "{roles:?}");
    }
    let root = store_with(vec![create_user_change("root", &["x"])]);
    let user = root.auth().effective_user("root").expect("a user");
    assert_eq!(user.roles, Some(to_strings(&["x", "root"])));
    assert!(root.auth().permits(&user, b"", Access::Write, true));
    let guest = store_with(vec![create_role_change("guest", &["/foo"], &[])]);
    assert!(guest.auth().permits_guest(b"/foo", Access::Read));
    assert!(!guest.auth().permits_guest(b"/foo", Access::Write) && !guest.auth().permits_guest(b"/bar", Access::Read));
    assert!(!Auth::default().permits_guest(b"/foo", Access::Read));
}

#[test]
fn only_successful_changes_consume_indexes() {
    let mut store = Store::new();
    let refused = apply_auth_change(&mut store, AuthChange::Enable).expect_err("no root");
    assert_eq!((refused.code, store.index()), (code::AUTH_CONFLICT, 0));
    apply_auth_change(&mut store, create_user_change("root", &[])).expect("a user");
    assert_eq!(store.index(), 5, "the directories and the user");
    apply_auth_change(&mut store, AuthChange::Enable).expect("on");
    assert_eq!(store.index(), 7, "the guest role and the enabled flag");
    assert!(store.auth().is_enabled() && store.auth().role("guest").is_some());
    let name = "root".to_owned();
    let refused = apply_auth_change(&mut store, AuthChange::DeleteUser { name }).expect_err("on");
    assert_eq!(refused.cause, "auth: Cannot delete root user while auth is enabled.");
    apply_auth_change(&mut store, AuthChange::Disable).expect("off");
    assert_eq!(store.index(), 8);
    assert!(store.auth().role("guest").is_some());
}

#[test]
fn store_without_auth_keeps_snapshot_version_1() {
    let mut touched = Store::new();
    apply_auth_change(&mut touched, create_role_change("r", &[], &[])).expect("a role");
    let bytes = |store: &Store| {
        store
            .snapshot_chunks()
            .flat_map(|(_, chunk)| chunk)
            .collect::<Vec<u8>>()
    };
    // Byte 2 of a snapshot is its format version, after the header record's length and tag.
    assert_eq!((bytes(&Store::new())[2], bytes(&touched)[2]), (1, 2));
}

#[test]
fn size_limits_are_enforced() {
    let mut store = Store::new();
    let long = "n".repeat(MAX_AUTH_NAME_BYTES + 1);
    for refused in [
        create_user_change(&long, &[]),
        create_user_change("u", &[&long]),
        create_user_change("", &[]),
        create_role_change("r", &[""], &[]),
        create_role_change(&long, &[], &[]),
    ] {
        let error = apply_auth_change(&mut store, refused).expect_err("too long");
        assert_eq!((error.code, store.index()), (code::AUTH_INVALID, 0));
    }
    let pattern = "/p".repeat(4 << 10);
    let mut roles = 0;
    while apply_auth_change(&mut store, create_role_change(&format!("r{roles}"), &[&pattern], &[])).is_ok() {
        roles += 1;
    }
    assert!(roles > 200 && roles * pattern.len() < MAX_AUTH_BYTES, "{roles}");
    let name = "r0".to_owned();
    apply_auth_change(&mut store, AuthChange::DeleteRole { name }).expect("within the limit");
    apply_auth_change(&mut store, create_role_change("again", &[&pattern], &[])).expect("within the limit");
}
