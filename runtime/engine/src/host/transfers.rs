//! Archives on their way from clients and to them. Each holds a thread that waits for its client, and some keep a container from
//! being started: their number is bounded, and a client may pause for as long as nobody waits for what its archive holds.

use std::io;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::host::views::View;
use crate::model::error::Failure;

/// How long a client may move nothing while somebody waits for it: longer than any client that is at work.
const PAUSE: Duration = Duration::from_secs(60);

/// How often is looked whether somebody waits for one that has paused for longer.
const LOOK: Duration = Duration::from_secs(1);

/// Places for archives.
#[derive(Debug, Clone)]
pub struct TransferPlaces(Arc<Places>);

#[derive(Debug)]
struct Places {
    free: Arc<Semaphore>,
    /// Whoever waits for one has a copy.
    waiting: Arc<()>,
}

impl TransferPlaces {
    /// So many; who wants a further one waits.
    #[must_use]
    pub fn new(count: usize) -> Self {
        Self(Arc::new(Places {
            free: Arc::new(Semaphore::new(count)),
            waiting: Arc::default(),
        }))
    }

    /// One of them, waited for without a thread.
    ///
    /// # Errors
    /// When the engine ends.
    pub async fn take(&self) -> Result<OwnedSemaphorePermit, Failure> {
        let free = &self.0.free;
        if let Ok(place) = Arc::clone(free).try_acquire_owned() {
            return Ok(place);
        }
        let _waiting = Arc::clone(&self.0.waiting);
        let place = Arc::clone(free).acquire_owned().await;
        place.map_err(|_| Failure::Stopping)
    }

    /// What clients have whose archives hold nothing but a place.
    #[must_use]
    pub fn patience(&self) -> Patience {
        self.patience_with(Weak::new())
    }

    pub(crate) fn patience_with(&self, view: Weak<View>) -> Patience {
        Patience {
            places: self.clone(),
            view,
            pause: PAUSE,
            look: LOOK,
        }
    }
}

/// How long a client may pause in the middle of an archive.
#[derive(Debug, Clone)]
pub struct Patience {
    places: TransferPlaces,
    /// Of the container whose files they are.
    view: Weak<View>,
    pause: Duration,
    look: Duration,
}

impl Patience {
    /// Waits until a client has moved something.
    ///
    /// # Errors
    /// When it has moved nothing for a minute, and somebody else waits for it.
    pub async fn wait<T>(&self, moving: impl Future<Output = T>) -> io::Result<T> {
        let mut moving = pin!(moving);
        let mut time = self.pause;
        loop {
            if let Ok(moved) = timeout(time, &mut moving).await {
                return Ok(moved);
            }
            if self.is_over() {
                let reason = "the client moved nothing for a minute, and others waited for it";
                return Err(io::Error::new(io::ErrorKind::TimedOut, reason));
            }
            time = self.look;
        }
    }

    fn is_over(&self) -> bool {
        let place = Arc::strong_count(&self.places.0.waiting) > 1;
        place || self.view.upgrade().is_some_and(|view| view.is_awaited())
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::host::views::Views;

    const SHORT: Duration = Duration::from_millis(10);

    fn short(patience: Patience) -> Patience {
        Patience {
            pause: SHORT,
            look: SHORT,
            ..patience
        }
    }

    /// Whether a client that moves nothing is cut off.
    async fn is_cut(patience: &Patience) -> bool {
        let waited = timeout(10 * SHORT, patience.wait(pending::<()>())).await;
        waited.is_ok_and(|waited| waited.is_err())
    }

    #[tokio::test]
    async fn a_pause_lasts_until_somebody_wants_the_place() {
        let places = TransferPlaces::new(1);
        let patience = short(places.patience());
        let place = places.take().await.unwrap();
        assert!(!is_cut(&patience).await, "nobody waited");
        let next = tokio::spawn({
            let places = places.clone();
            async move { places.take().await.is_ok() }
        });
        assert!(is_cut(&patience).await);
        assert!(patience.wait(async {}).await.is_ok(), "it had moved something");
        drop(place);
        assert!(next.await.unwrap());
        assert!(!is_cut(&patience).await);
    }

    #[tokio::test]
    async fn a_pause_lasts_until_the_container_is_to_start() {
        let views = Views::default();
        let view = Arc::new(views.look("a").await);
        let patience = short(TransferPlaces::new(1).patience_with(Arc::downgrade(&view)));
        assert!(!is_cut(&patience).await, "nobody waited");
        let start = async { drop(views.alone("a").await) };
        let looking = async {
            assert!(is_cut(&patience).await);
            drop(view);
        };
        tokio::join!(start, looking);
        assert!(!is_cut(&patience).await);
    }
}
