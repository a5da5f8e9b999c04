//! Table-driven tests of the v2 API: each request is followed by its response and the resulting watch events.

#![allow(
    clippy::unwrap_used,
    reason = "the lint spares test functions, but not what they call"
)]

use berth_store::{
    ApplyOutcome, Command, Condition, Event, EventNode, Key, Kind, NodeView, Precondition, Put, RegisterOutcome, Stats,
    Store, StoreError, Transaction, WatchId, Watches, restore,
};
use std::collections::BTreeMap;
use std::fmt::Write as _;

#[test]
fn key_actions_match_expected_responses() {
    run_table(include_str!("tables/actions.txt"));
}

#[test]
fn directories_match_expected_responses() {
    run_table(include_str!("tables/directories.txt"));
}

#[test]
fn ttls_match_expected_responses() {
    run_table(include_str!("tables/ttl.txt"));
}

#[test]
fn transactions_match_expected_responses() {
    run_table(include_str!("tables/transactions.txt"));
}

#[test]
fn leases_match_expected_responses() {
    run_table(include_str!("tables/leases.txt"));
}

#[test]
fn ttl_refreshes_match_expected_responses() {
    run_table(include_str!("tables/refresh.txt"));
}

#[test]
fn hidden_keys_match_expected_responses() {
    run_table(include_str!("tables/hidden.txt"));
}

#[test]
fn in_order_keys_match_expected_responses() {
    run_table(include_str!("tables/in_order.txt"));
}

#[test]
fn watches_match_expected_responses() {
    run_table(include_str!("tables/watches.txt"));
}

#[test]
fn event_history_matches_expected_responses() {
    run_table(include_str!("tables/history.txt"));
}

#[test]
fn snapshots_and_counters_match_expected_responses() {
    run_table(include_str!("tables/snapshot.txt"));
}

/// Runs a table's requests (the unindented lines) and compares all responses with the table.
fn run_table(table: &str) {
    let mut world = World::default();
    let mut actual = String::new();
    for line in table.lines().filter(|line| !line.starts_with(' ')) {
        writeln!(actual, "{line}").unwrap();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        for response in world.request(line) {
            writeln!(actual, "    {response}").unwrap();
        }
    }
    assert!(actual == table, "actual responses:\n{actual}");
}

#[derive(Default)]
struct World {
    store: Store,
    cluster_ms: u64,
    watches: Watches,
    names: Vec<String>,
    /// The transaction opened by a `BEGIN` line in the test table, which collects the following requests.
    open: Option<Transaction>,
}

impl World {
    fn request(&mut self, line: &str) -> Vec<String> {
        let mut tokens = line.split(' ');
        let verb = tokens.next().unwrap();
        let first = tokens.next().unwrap_or_default().to_owned();
        let options: BTreeMap<&str, &str> = tokens
            .map(|token| token.split_once('=').unwrap_or((token, "true")))
            .collect();
        let is = |name: &str| options.get(name) == Some(&"true");
        match verb {
            "FRESH" => *self = World::default(),
            "TIME" => self.cluster_ms = first.parse().unwrap(),
            "BUMP" => {
                for _ in 0..first.parse().unwrap() {
                    self.store.apply(&Command::bump_index()).unwrap();
                }
            }
            "FILL" => {
                for number in 0..first.parse().unwrap() {
                    let put = Put::file(key("/fill"), number.to_string().into_bytes());
                    self.store.apply(&Kind::Set(put).into()).unwrap();
                }
            }
            "RESTORE" => {
                let digest = self.store.digest();
                self.store = restore(self.store.snapshot_chunks()).unwrap();
                assert_eq!(self.store.digest(), digest);
            }
            "STATS" => return render_stats(self.store.stats()),
            "GET" => return render_get(self.store.view().get(&key(&first), is("recursive"))),
            "WATCH" => return self.watch(&first, &options),
            "UNWATCH" => {
                let id = self.names.iter().position(|name| *name == first).unwrap();
                assert!(self.watches.unregister(WatchId(id as u64)));
            }
            "BEGIN" => self.open = Some(Transaction::default()),
            "IF" => {
                let requirement = Precondition {
                    key: key(&first),
                    exists: options.get("prevExist").map(|token| *token == "true"),
                    condition: parse_condition(&options),
                };
                self.open.as_mut().unwrap().conditions.push(requirement);
            }
            "COMMIT" => {
                let transaction = self.open.take().unwrap();
                return self.write(Kind::Transaction(transaction));
            }
            "PUT" | "POST" | "DELETE" | "TICK" => {
                let kind = parse_operation(verb, &first, &options);
                match &mut self.open {
                    Some(transaction) => transaction.writes.push(kind),
                    None => return self.write(kind),
                }
            }
            verb => panic!("unknown request {verb}"),
        }
        Vec::new()
    }

    fn write(&mut self, kind: Kind) -> Vec<String> {
        let several = matches!(kind, Kind::Tick | Kind::Transaction(_));
        let command = Command {
            cluster_ms: self.cluster_ms,
            kind,
        };
        assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
        let applied = match self.store.apply(&command) {
            Ok(applied) => applied,
            Err(error) => return vec![render_error(&error)],
        };
        assert!(several || applied.events.len() == 1);
        let mut lines: Vec<String> = applied.events.iter().map(|event| render_event(event)).collect();
        lines.extend(self.render_notifications(&applied));
        lines
    }

    fn render_notifications(&mut self, applied: &ApplyOutcome) -> Vec<String> {
        let notifications = self.watches.dispatch(applied);
        let line = |notification: &berth_store::WatchNotification| {
            let name = &self.names[usize::try_from(notification.watch.0).unwrap()];
            let end = if notification.last { ", ends" } else { "" };
            format!(
                "-> {name}: {} {}{end}",
                notification.event.action.name(),
                notification.event.node.key
            )
        };
        notifications.iter().map(line).collect()
    }

    fn watch(&mut self, name: &str, options: &BTreeMap<&str, &str>) -> Vec<String> {
        let id = WatchId(self.names.len() as u64);
        self.names.push(name.to_owned());
        let (recursive, stream) = (options.contains_key("recursive"), options.contains_key("stream"));
        let since = options.get("since").map(|since| since.parse().unwrap());
        let watched = key(options["key"]);
        match self
            .watches
            .register(id, watched, recursive, stream, since, &self.store)
        {
            RegisterOutcome::FromHistory(events) => events
                .iter()
                .map(|event| format!("-> {name}: {} {}", event.index, render_event(event)))
                .collect(),
            RegisterOutcome::Waiting => vec!["waits".to_owned()],
            RegisterOutcome::Cleared { oldest, requested } => {
                vec![render_error(&StoreError::history_cleared(
                    oldest,
                    requested,
                    self.store.index(),
                ))]
            }
        }
    }
}

fn key(text: &str) -> Key {
    Key::parse(text).unwrap()
}

fn parse_condition(options: &BTreeMap<&str, &str>) -> Condition {
    Condition {
        prev_value: options.get("prevValue").map(|value| value.as_bytes().into()),
        prev_index: options.get("prevIndex").map_or(0, |index| index.parse().unwrap()),
    }
}

/// Maps a request to its store operation.
fn parse_operation(verb: &str, path: &str, options: &BTreeMap<&str, &str>) -> Kind {
    let text = |name: &str| options.get(name).copied();
    let is = |name: &str| text(name) == Some("true");
    let condition = parse_condition(options);
    let compares = condition != Condition::default();
    if verb == "TICK" {
        return Kind::Tick;
    }
    let key = key(path);
    let put = Put {
        key: key.clone(),
        value: text("value").unwrap_or_default().as_bytes().into(),
        dir: is("dir"),
        ttl: text("ttl").map(|ttl| ttl.parse().unwrap()),
        refresh: is("refresh"),
        lease: text("lease").map(self::key),
    };
    match (verb, text("prevExist")) {
        ("POST", _) => Kind::CreateInOrder(put),
        ("DELETE", _) if compares => Kind::CompareAndDelete { key, condition },
        ("DELETE", _) => Kind::Delete {
            key,
            dir: is("dir"),
            recursive: is("recursive"),
        },
        (_, Some("false")) => Kind::Create(put),
        _ if compares => Kind::CompareAndSwap(put, condition),
        (_, Some(_)) => Kind::Update(put),
        (_, None) => Kind::Set(put),
    }
}

fn render_error(error: &StoreError) -> String {
    format!(
        "{} {} ({}) index {}",
        error.code,
        error.message(),
        error.cause,
        error.index
    )
}

fn render_event(event: &Event) -> String {
    let status = if event.is_new() { 201 } else { 200 };
    let prev = event.prev.as_ref().map_or(String::new(), |prev| {
        assert_eq!(prev.key, event.node.key);
        format!(" was{}", render_node(prev, event.prev_ttl()))
    });
    let node = &event.node;
    assert!(event.action.removes_node() || node.modified == event.index);
    format!(
        "{status} {} {}{}{prev}",
        event.action.name(),
        node.key,
        render_node(node, event.ttl())
    )
}

fn render_node(node: &EventNode, ttl: Option<i64>) -> String {
    render_attributes(
        node.value.as_deref(),
        node.dir,
        node.deadline,
        ttl,
        node.modified,
        node.created,
    )
}

fn render_attributes(
    value: Option<&[u8]>,
    dir: bool,
    deadline: Option<u64>,
    ttl: Option<i64>,
    modified: u64,
    created: u64,
) -> String {
    let mut text = String::new();
    if let Some(value) = value {
        write!(text, " {:?}", String::from_utf8_lossy(value)).unwrap();
    }
    if dir {
        text.push_str(" dir");
    }
    if let Some(deadline) = deadline {
        write!(text, " until {deadline}").unwrap();
    }
    if let Some(ttl) = ttl {
        write!(text, " ttl {ttl}").unwrap();
    }
    write!(text, " {modified}/{created}").unwrap();
    text
}

fn render_get(response: Result<NodeView, StoreError>) -> Vec<String> {
    match response {
        Ok(node) => {
            let mut lines = Vec::new();
            render_tree(&node, 0, &mut lines);
            lines
        }
        Err(error) => vec![render_error(&error)],
    }
}

fn render_tree(node: &NodeView, depth: usize, lines: &mut Vec<String>) {
    let about = render_attributes(
        node.value.as_deref(),
        node.dir,
        node.deadline,
        None,
        node.modified,
        node.created,
    );
    lines.push(format!("{}{}{about}", "  ".repeat(depth), node.key));
    for child in &node.nodes {
        render_tree(child, depth + 1, lines);
    }
}

fn render_stats(stats: Stats) -> Vec<String> {
    let Stats {
        sets,
        deletes,
        updates,
        creates,
        swaps,
        compare_deletes,
        expired,
    } = stats;
    let counts = [
        ("set", sets),
        ("delete", deletes),
        ("update", updates),
        ("create", creates),
        ("compareAndSwap", swaps),
        ("compareAndDelete", compare_deletes),
    ];
    let mut lines: Vec<String> = counts
        .iter()
        .map(|(name, count)| format!("{name} {} {}", count.success, count.fail))
        .collect();
    lines.push(format!("expire {expired}"));
    lines
}
