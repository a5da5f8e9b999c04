//! Names of images: `[registry/]repository[:tag][@digest]`, brought into one form.

use std::fmt;

use berth_wire::oci::is_digest;

const DEFAULT_REGISTRY: &str = "docker.io";
const LEGACY_REGISTRY: &str = "index.docker.io";
const DEFAULT_NAMESPACE: &str = "library";
const DEFAULT_TAG: &str = "latest";

/// The limits of the registry protocol, in bytes.
const NAME_LIMIT: usize = 255;
const TAG_LIMIT: usize = 128;

/// A name with this many hexadecimal digits is an id.
const ID_DIGITS: usize = 64;

/// The full name of an image. Two spellings of the same name are equal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Reference {
    registry: String,
    repository: String,
    version: TagOrDigest,
}

/// Which of a repository's images is meant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum TagOrDigest {
    /// The one that has this tag.
    Tag(String),
    /// The one whose manifest has this digest.
    Digest(String),
}

/// Why a name is not one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReferenceError {
    /// It does not follow the grammar.
    #[error("invalid reference format: {0:?}")]
    Format(String),
    /// It has upper case letters in the repository.
    #[error("invalid reference format: repository name ({0}) must be lowercase")]
    Case(String),
    /// It looks like an id.
    #[error("invalid repository name ({0}), cannot specify 64-byte hexadecimal strings")]
    Hexadecimal(String),
    /// It is too long.
    #[error("invalid reference format: a name has {NAME_LIMIT} characters at most")]
    Length,
    /// An image gets names with a tag only; the digest is its manifest's.
    #[error("refusing to create a tag with a digest reference")]
    Digest,
}

impl Reference {
    /// Reads a name; what is left out is filled in. Where there is a digest, a tag beside it says nothing.
    ///
    /// # Errors
    /// When the text is not a name.
    pub fn parse(text: &str) -> Result<Self, ReferenceError> {
        let format = || ReferenceError::Format(text.to_owned());
        let Some((name, digest)) = text.split_once('@') else {
            return Self::parse_tagged(text);
        };
        if !is_digest(digest) {
            return Err(format());
        }
        match Self::parse_tagged(name) {
            Err(ReferenceError::Format(_)) => Err(format()),
            name => Ok(name?.with_digest(digest)),
        }
    }

    /// Reads a name that an image is to have.
    ///
    /// # Errors
    /// When the text is not a name, or one with a digest.
    pub fn parse_tag_target(text: &str) -> Result<Self, ReferenceError> {
        let name = Self::parse(text)?;
        match name.version {
            TagOrDigest::Tag(_) => Ok(name),
            TagOrDigest::Digest(_) => Err(ReferenceError::Digest),
        }
    }

    fn parse_tagged(text: &str) -> Result<Self, ReferenceError> {
        let format = || ReferenceError::Format(text.to_owned());
        // A colon before the last slash belongs to the port of a registry.
        let (name, tag) = match text.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => (name, tag),
            _ => (text, DEFAULT_TAG),
        };
        if !is_tag(tag) {
            return Err(format());
        }
        let (registry, path) = match name.split_once('/') {
            Some((first, rest)) if is_registry(first) => (first, rest),
            _ => (DEFAULT_REGISTRY, name),
        };
        if registry == DEFAULT_REGISTRY && path.len() == ID_DIGITS && path.bytes().all(is_hexadecimal) {
            return Err(ReferenceError::Hexadecimal(path.to_owned()));
        }
        let registry = if registry == LEGACY_REGISTRY {
            DEFAULT_REGISTRY
        } else {
            registry
        };
        let repository = if registry == DEFAULT_REGISTRY && !path.contains('/') {
            format!("{DEFAULT_NAMESPACE}/{path}")
        } else {
            path.to_owned()
        };
        if path.bytes().any(|byte| byte.is_ascii_uppercase())
            && is_repository(&repository.to_ascii_lowercase())
        {
            return Err(ReferenceError::Case(repository));
        }
        if !is_repository(&repository) {
            return Err(format());
        }
        if registry.len() + 1 + repository.len() > NAME_LIMIT {
            return Err(ReferenceError::Length);
        }
        Ok(Self {
            registry: registry.to_owned(),
            repository,
            version: TagOrDigest::Tag(tag.to_owned()),
        })
    }

    /// The same repository by a tag.
    ///
    /// # Errors
    /// When the text is no tag.
    pub fn with_tag(&self, tag: &str) -> Result<Self, ReferenceError> {
        if !is_tag(tag) {
            return Err(ReferenceError::Format(format!("{}:{tag}", self.familiar_name())));
        }
        Ok(Self {
            version: TagOrDigest::Tag(tag.to_owned()),
            ..self.clone()
        })
    }

    /// The same repository by the digest of a manifest.
    #[must_use]
    pub fn with_digest(&self, digest: &str) -> Self {
        Self {
            version: TagOrDigest::Digest(digest.to_owned()),
            ..self.clone()
        }
    }

    /// The host of the registry, as it is written in names.
    #[must_use]
    pub fn registry(&self) -> &str {
        &self.registry
    }

    /// The repository there.
    #[must_use]
    pub fn repository(&self) -> &str {
        &self.repository
    }

    /// The tag, unless it is a digest.
    #[must_use]
    pub fn tag(&self) -> Option<&str> {
        match &self.version {
            TagOrDigest::Tag(tag) => Some(tag),
            TagOrDigest::Digest(_) => None,
        }
    }

    /// The digest, unless it is a tag.
    #[must_use]
    pub fn digest(&self) -> Option<&str> {
        match &self.version {
            TagOrDigest::Tag(_) => None,
            TagOrDigest::Digest(digest) => Some(digest),
        }
    }

    /// What a registry calls it within the repository: the tag or the digest.
    #[must_use]
    pub fn version(&self) -> &str {
        match &self.version {
            TagOrDigest::Tag(text) | TagOrDigest::Digest(text) => text,
        }
    }

    /// The form for people: without what would be filled in, but always with the tag or digest.
    #[must_use]
    pub fn familiar(&self) -> String {
        format!("{}{}", self.familiar_name(), self.version)
    }

    /// The repository in the form for people.
    #[must_use]
    pub fn familiar_name(&self) -> String {
        if self.registry != DEFAULT_REGISTRY {
            return self.name();
        }
        let short = self
            .repository
            .strip_prefix("library/")
            .filter(|rest| !rest.contains('/'));
        short.unwrap_or(&self.repository).to_owned()
    }

    /// Registry and repository: what all tags of a repository have in common.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{}/{}", self.registry, self.repository)
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}{}", self.registry, self.repository, self.version)
    }
}

/// With the sign in front of it.
impl fmt::Display for TagOrDigest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tag(tag) => write!(formatter, ":{tag}"),
            Self::Digest(digest) => write!(formatter, "@{digest}"),
        }
    }
}

/// The first part of a name is a registry when it could not be a repository.
fn is_registry(text: &str) -> bool {
    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, Some(port)),
        None => (text, None),
    };
    let valid_port =
        port.is_none_or(|port| !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit()));
    let valid_label = |label: &str| {
        !label.is_empty()
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let looks_like_host = port.is_some() || host.contains('.') || host == "localhost";
    looks_like_host && valid_port && host.split('.').all(valid_label)
}

fn is_repository(text: &str) -> bool {
    text.split('/').all(is_component)
}

/// Words of small letters and digits, with `.`, `_`, `__` or dashes between them.
fn is_component(text: &str) -> bool {
    let is_name_char = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let separators = text
        .as_bytes()
        .split(|byte| is_name_char(*byte))
        .filter(|part| !part.is_empty());
    let valid = |part: &[u8]| matches!(part, b"." | b"_" | b"__") || part.iter().all(|byte| *byte == b'-');
    let bytes = text.as_bytes();
    bytes.first().copied().is_some_and(is_name_char)
        && bytes.last().copied().is_some_and(is_name_char)
        && separators.into_iter().all(valid)
}

fn is_tag(text: &str) -> bool {
    let is_name_char = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    (1..=TAG_LIMIT).contains(&text.len())
        && text.bytes().next().is_some_and(is_name_char)
        && text
            .bytes()
            .all(|byte| is_name_char(byte) || matches!(byte, b'.' | b'-'))
}

/// A digit of an id.
pub(crate) fn is_hexadecimal(byte: u8) -> bool {
    matches!(byte, b'0'..=b'9' | b'a'..=b'f')
}

#[cfg(test)]
mod tests {
    use super::Reference;

    /// What is written, how it is kept, how it is shown.
    const NAMES: &str = "
        app                          docker.io/library/app:latest          app:latest
        app:1.0                      docker.io/library/app:1.0             app:1.0
        docker.io/library/app        docker.io/library/app:latest          app:latest
        docker.io/app:2              docker.io/library/app:2               app:2
        index.docker.io/me/app       docker.io/me/app:latest               me/app:latest
        berth/hello:latest           docker.io/berth/hello:latest          berth/hello:latest
        docker.io/berth/hello        docker.io/berth/hello:latest          berth/hello:latest
        library/app                  docker.io/library/app:latest          app:latest
        localhost/app                localhost/app:latest                  localhost/app:latest
        localhost:5000/a/b:v1        localhost:5000/a/b:v1                 localhost:5000/a/b:v1
        registry.example.org/a       registry.example.org/a:latest         registry.example.org/a:latest
        a--b__c.d_e                  docker.io/library/a--b__c.d_e:latest  a--b__c.d_e:latest
    ";

    #[test]
    fn equivalent_references_normalize_equally() {
        for line in NAMES.lines().filter(|line| !line.trim().is_empty()) {
            let columns: Vec<_> = line.split_whitespace().collect();
            let reference = Reference::parse(columns[0]).unwrap();
            assert_eq!(reference.to_string(), columns[1]);
            assert_eq!(reference.familiar(), columns[2]);
            for spelling in &columns[1..] {
                assert_eq!(Reference::parse(spelling).as_ref(), Ok(&reference));
            }
        }
    }

    #[test]
    fn digest_takes_precedence_over_tag() {
        let digest = format!("sha256:{}", "0a".repeat(32));
        for text in [
            format!("app@{digest}"),
            format!("docker.io/library/app:1@{digest}"),
        ] {
            let reference = Reference::parse(&text).unwrap();
            assert_eq!(reference.familiar(), format!("app@{digest}"));
            assert_eq!(reference.to_string(), format!("docker.io/library/app@{digest}"));
            assert_eq!(
                (reference.tag(), reference.digest()),
                (None, Some(digest.as_str()))
            );
            let error = Reference::parse_tag_target(&text).unwrap_err().to_string();
            assert_eq!(error, "refusing to create a tag with a digest reference");
        }
        let tagged = Reference::parse("localhost:5000/a/b:1").unwrap();
        assert_eq!(
            (tagged.registry(), tagged.repository(), tagged.version()),
            ("localhost:5000", "a/b", "1")
        );
        assert_eq!(tagged.with_tag("2").unwrap().familiar(), "localhost:5000/a/b:2");
        tagged.with_tag("a b").unwrap_err();
    }

    #[test]
    fn invalid_references_are_rejected() {
        let long = "a".repeat(300);
        let cases = [
            ("", "invalid reference format: \"\""),
            (
                "App",
                "invalid reference format: repository name (library/App) must be lowercase",
            ),
            ("app:", "invalid reference format: \"app:\""),
            ("app:a b", "invalid reference format: \"app:a b\""),
            ("app:.x", "invalid reference format: \"app:.x\""),
            ("-app", "invalid reference format: \"-app\""),
            ("a..b", "invalid reference format: \"a..b\""),
            ("../../etc", "invalid reference format: \"../../etc\""),
            ("/app", "invalid reference format: \"/app\""),
            ("a//b", "invalid reference format: \"a//b\""),
            ("a\0b", "invalid reference format: \"a\\0b\""),
            ("localhost:x/app", "invalid reference format: \"localhost:x/app\""),
            ("app@sha256:00", "invalid reference format: \"app@sha256:00\""),
            ("app@", "invalid reference format: \"app@\""),
            (
                &long,
                "invalid reference format: a name has 255 characters at most",
            ),
            (
                "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
                "invalid repository name (0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef), cannot specify 64-byte hexadecimal strings",
            ),
        ];
        for (text, message) in cases {
            assert_eq!(Reference::parse(text).unwrap_err().to_string(), message);
        }
    }
}
