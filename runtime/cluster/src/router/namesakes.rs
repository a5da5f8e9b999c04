//! A list shows each container under a name that leads to it, also if a filter hides the one that has its plain name.

use std::collections::HashMap;
use std::sync::Arc;

use berth_scheduler::StoredStatus;
use serde_json::json;

use super::Router;
use super::find::is_stray;
use super::merge::Rows;
use crate::state::view::View;

/// The ids that the view has for each name.
fn holders(view: &View) -> HashMap<&str, Vec<&str>> {
    let listed = view.hosts.keys().flat_map(|host| view.listed_on(host));
    let listed = listed.filter_map(|one| Some((one.names.first()?.trim_start_matches('/'), &one.id)));
    let mut holders: HashMap<&str, Vec<&str>> = HashMap::new();
    for (name, id) in listed.chain(view.containers.iter().map(|(id, one)| (one.name(), id))) {
        holders.entry(name).or_default().push(id);
    }
    holders
}

impl Router {
    /// Turns `NAME` into `NAME.HOST` where it means another container, or into the short id if that does too.
    pub(super) async fn qualify_names(self: &Arc<Self>, view: &View, lists: &mut [Rows<'_>]) {
        let (holders, mut meant) = (holders(view), HashMap::new());
        for Rows { host, rows } in lists {
            for row in rows {
                let id = row["Id"].as_str().unwrap_or_default();
                let name = row["Names"][0]
                    .as_str()
                    .unwrap_or_default()
                    .trim_start_matches('/');
                let Some((name, ids)) = holders.get_key_value(name) else {
                    continue;
                };
                let is_stray = is_stray(view, &host.id, id);
                if host.id == self.identity.id || !is_stray && ids.iter().all(|other| *other == id) {
                    continue;
                }
                if !meant.contains_key(name) {
                    meant.insert(*name, self.find_container(name).await.ok());
                }
                if meant[name]
                    .as_ref()
                    .is_some_and(|(on, other)| other != id || is_stray && *on != host.id)
                {
                    let qualified = format!("{name}.{}", host.name);
                    let is_taken = holders.contains_key(qualified.as_str());
                    row["Names"][0] = json!(format!(
                        "/{}",
                        if is_taken {
                            StoredStatus::short_id(id)
                        } else {
                            &qualified
                        }
                    ));
                }
            }
        }
    }
}
