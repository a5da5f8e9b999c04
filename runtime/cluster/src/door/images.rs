//! Images belong to their hosts. A request about one goes to a host that has it, and a removal to all of them.

use std::sync::Arc;

use http::{Method, StatusCode};
use serde_json::Value;

use super::head::Head;
use super::{Door, LONGEST_ANSWER, Plan};
use crate::engines::OWN_ANSWER;
use crate::exchange::{Answer, image_path};
use crate::refusal::Refusal;

impl Door {
    /// Placement copies images, so that a client would not know on how many hosts it has to remove one.
    pub(super) async fn remove_image(self: &Arc<Self>, head: &Head, image: &str) -> Result<Plan, Refusal> {
        let view = Arc::clone(&self.host.view.borrow());
        let is_asked = |host: &str| host == self.host.id || !view.is_lost(host);
        let (mut removed, mut refused) = (None::<Vec<Value>>, None);
        for (host, answer) in self
            .ask_some(&image_path(image, "json"), is_asked, LONGEST_ANSWER)
            .await
        {
            if answer.and_then(Answer::success).is_err() {
                continue;
            }
            let answer = self
                .host
                .call(&host.id, (Method::DELETE, &head.target), &Value::Null, OWN_ANSWER)
                .await;
            match answer.and_then(Answer::success) {
                Ok(answer) => {
                    let all = removed.get_or_insert_default();
                    let mut items: Vec<Value> = answer.document().unwrap_or_default();
                    items.retain(|item| !all.contains(item));
                    all.extend(items);
                }
                Err(Refusal { status, message }) => {
                    let message = format!("{message} (on {})", host.name);
                    refused.get_or_insert(Refusal { status, message });
                }
            }
        }
        match (refused, removed) {
            (Some(refusal), _) => Err(refusal),
            (None, Some(removed)) => Plan::json(&removed),
            // This host's engine says that there is none.
            (None, None) => Ok(Plan::Of(self.host.id.clone(), head.target.clone())),
        }
    }

    /// The host that has an image: this one, if it does or if none has it.
    pub(super) async fn find_image(self: &Arc<Self>, image: &str) -> String {
        let (own, target) = (&self.host.id, image_path(image, "json"));
        let answer = self.host.ask(own, &target, LONGEST_ANSWER).await;
        if answer.is_ok_and(|answer| answer.status != StatusCode::NOT_FOUND) {
            return own.clone();
        }
        self.other_with(&target).await.unwrap_or_else(|| own.clone())
    }
}
