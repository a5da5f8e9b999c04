//! `pb`: LLB graphs. Clients pass one build's result to another as LLB. The only supported graph is a
//! reference to a locally built image.

use prost::Message;
use sha2::{Digest, Sha256};

use super::Empty;
use super::control::Definition;

/// URL scheme with which an LLB source operation refers to a locally built image.
const IMAGE_PREFIX: &str = "berth-image://";

/// `pb.Op`: an operation that reads from other operations or from a source.
#[derive(Clone, PartialEq, Message)]
struct Operation {
    #[prost(message, repeated, tag = "1")]
    inputs: Vec<Input>,
    #[prost(message, optional, tag = "3")]
    source: Option<Source>,
}

/// An input of a build graph operation: a reference to another operation by digest (BuildKit's `pb.Input`).
#[derive(Clone, PartialEq, Message)]
struct Input {
    #[prost(string, tag = "1")]
    digest: String,
}

/// A build graph operation that loads a source, such as an image (BuildKit's `pb.SourceOp`).
#[derive(Clone, PartialEq, Message)]
struct Source {
    #[prost(string, tag = "1")]
    name: String,
}

impl Definition {
    /// Creates an LLB definition that refers to an image by ID.
    pub(crate) fn from_image(id: &str) -> Self {
        let source = Operation {
            source: Some(Source {
                name: format!("{IMAGE_PREFIX}{id}"),
            }),
            ..Operation::default()
        };
        let source = source.encode_to_vec();
        let digest = format!("sha256:{}", hex::encode(Sha256::digest(&source)));
        // A BuildKit build graph (LLB) ends with an operation that does nothing but point to the result.
        let last = Operation {
            inputs: vec![Input { digest: digest.clone() }],
            ..Operation::default()
        };
        Self {
            operations: vec![source, last.encode_to_vec()],
            details: [(digest, Empty {})].into(),
        }
    }

    /// The ID of the locally built image that this LLB definition refers to; `None` for any other build graph.
    pub(crate) fn image(&self) -> Option<String> {
        let [source, _] = self.operations.as_slice() else {
            return None;
        };
        let name = Operation::decode(source.as_slice()).ok()?.source?.name;
        name.strip_prefix(IMAGE_PREFIX).map(ToOwned::to_owned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_id_round_trips() {
        let definition = Definition::from_image("sha256:abc");
        assert_eq!(definition.image().as_deref(), Some("sha256:abc"));
        assert_eq!(Definition::default().image(), None);
        let other = Operation {
            source: Some(Source {
                name: "docker-image://alpine".to_owned(),
            }),
            ..Operation::default()
        };
        let other = Definition {
            operations: vec![other.encode_to_vec(), Vec::new()],
            ..Definition::default()
        };
        assert_eq!(other.image(), None);
    }
}
