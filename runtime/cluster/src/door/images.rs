//! Images belong to their hosts. A request about one goes to a host that has it.

use std::sync::Arc;

use http::StatusCode;

use super::{Door, LONGEST_ANSWER};
use crate::exchange::image_path;

impl Door {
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
