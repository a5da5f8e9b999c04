//! Images belong to their hosts. A request goes to the host that has the image, and a container's host gets it from that one.

use std::sync::Arc;

use http::StatusCode;
use serde_json::Value;

use super::head::encode;
use super::{Door, LONGEST_ANSWER};
use crate::exchange::hand_over;
use crate::refusal::Refusal;

/// The path of an image, whose name may have several parts.
fn path(image: &str, action: &str) -> String {
    let parts: Vec<String> = image.split('/').map(encode).collect();
    format!("/images/{}/{action}", parts.join("/"))
}

impl Door {
    async fn has_image(&self, host: &str, image: &str) -> bool {
        let answer = self.ask(host, &path(image, "json"), LONGEST_ANSWER).await;
        answer.is_ok_and(|answer| answer.status != StatusCode::NOT_FOUND)
    }

    /// The host that has an image: this one, if it does or if none has it.
    pub(super) async fn find_image(self: &Arc<Self>, image: &str) -> String {
        let found = if self.has_image(&self.host.id, image).await {
            None
        } else {
            self.other_with(image, &self.host.id).await
        };
        found.unwrap_or_else(|| self.host.id.clone())
    }

    async fn other_with(self: &Arc<Self>, image: &str, but: &str) -> Option<String> {
        let answers = self.ask_all(&path(image, "json"), Some(but)).await;
        let mut found = answers
            .into_iter()
            .filter(|(_, answer)| answer.as_ref().is_ok_and(|answer| answer.status.is_success()));
        found.next().map(|(host, _)| host.id.clone())
    }

    /// Copies an image to a host that does not have it, if another one does. Else the client hears from the host that it is missing.
    pub(super) async fn bring_image(self: &Arc<Self>, image: &str, to: &str) -> Result<(), Refusal> {
        if image.is_empty() || self.has_image(to, image).await {
            return Ok(());
        }
        let Some(from) = self.other_with(image, to).await else {
            return Ok(());
        };
        let (source, target) = (self.connect(&from).await?, self.connect(to).await?);
        let copied = hand_over(source, &path(image, "get"), target, "/images/load?quiet=1").await;
        let failed = |error| Refusal::failed(&format!("copying {image} from another host"), &error);
        let answer = copied.map_err(failed)?;
        let message = || {
            // Its last line is the reason, if there is one.
            let text = String::from_utf8_lossy(&answer.body).into_owned();
            let last = text.lines().next_back().unwrap_or_default();
            let last: Value = serde_json::from_str(last).unwrap_or_default();
            let error = last["error"].as_str().or_else(|| last["message"].as_str());
            error.map(str::to_owned)
        };
        match message() {
            Some(error) => Err(Refusal::unavailable(format!(
                "copying {image} from another host: {error}"
            ))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::path;

    #[test]
    fn names_of_several_parts_keep_them() {
        assert_eq!(path("a/b:1", "json"), "/images/a/b%3A1/json");
    }
}
