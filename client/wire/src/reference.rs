//! Parses and normalizes image references: `[registry/]repository[:tag][@digest]`.

mod projects;

use std::fmt;

use crate::oci::is_digest;

const DEFAULT_REGISTRY: &str = "docker.io";
const LEGACY_REGISTRY: &str = "index.docker.io";
const DEFAULT_NAMESPACE: &str = "library";
const DEFAULT_TAG: &str = "latest";

/// Length limits of the registry protocol, in bytes.
const MAX_NAME_BYTES: usize = 255;
const MAX_TAG_BYTES: usize = 128;

/// Number of hex digits in a full image ID. A name of exactly this form is treated as an ID.
const IMAGE_ID_HEX_DIGITS: usize = 64;

/// A normalized image reference. Equivalent spellings compare equal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Reference {
    registry: String,
    repository: String,
    version: TagOrDigest,
}

/// Selects an image within a repository.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum TagOrDigest {
    /// An image tag, such as `latest`.
    Tag(String),
    /// Selects by manifest digest.
    Digest(String),
}

/// An invalid image reference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReferenceError {
    /// The reference does not follow the grammar.
    Format(String),
    /// The repository name contains upper case letters.
    Case(String),
    /// The name looks like an image ID.
    Hexadecimal(String),
    /// The image name exceeds the length limit.
    Length,
    /// An image cannot be tagged with a digest reference; digests come from the manifest.
    Digest,
}

impl fmt::Display for ReferenceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Format(text) => write!(f, "invalid reference format: {text:?}"),
            Self::Case(name) => write!(
                f,
                "invalid reference format: repository name ({name}) must be lowercase"
            ),
            Self::Hexadecimal(name) => write!(
                f,
                "invalid repository name ({name}), cannot specify 64-byte hexadecimal strings"
            ),
            Self::Length => write!(
                f,
                "invalid reference format: a name has {MAX_NAME_BYTES} characters at most"
            ),
            Self::Digest => f.write_str("refusing to create a tag with a digest reference"),
        }
    }
}

impl std::error::Error for ReferenceError {}

impl Reference {
    /// Parses a reference, filling in the default registry, namespace and tag. With a digest, any tag is ignored.
    ///
    /// # Errors
    /// If the reference is invalid.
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

    /// Parses a reference to tag an image with.
    ///
    /// # Errors
    /// If the reference is invalid or contains a digest.
    pub fn parse_tag_target(text: &str) -> Result<Self, ReferenceError> {
        let name = Self::parse(text)?;
        match name.version {
            TagOrDigest::Tag(_) => Ok(name),
            TagOrDigest::Digest(_) => Err(ReferenceError::Digest),
        }
    }

    /// Parses a reference without a digest, filling in the default registry, namespace and tag.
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
        let looks_like_image_id = path.len() == IMAGE_ID_HEX_DIGITS && path.bytes().all(is_hexadecimal);
        if registry == DEFAULT_REGISTRY && looks_like_image_id {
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

        // A name whose only fault is its case gets an error of its own.
        let has_upper_case = path.bytes().any(|byte| byte.is_ascii_uppercase());
        if has_upper_case && is_repository(&repository.to_ascii_lowercase()) {
            return Err(ReferenceError::Case(repository));
        }
        if !is_repository(&repository) {
            return Err(format());
        }
        if registry.len() + 1 + repository.len() > MAX_NAME_BYTES {
            return Err(ReferenceError::Length);
        }

        Ok(Self {
            registry: registry.to_owned(),
            repository,
            version: TagOrDigest::Tag(tag.to_owned()),
        })
    }

    /// Returns a reference to `tag` in the same repository.
    ///
    /// # Errors
    /// If the tag is invalid.
    pub fn with_tag(&self, tag: &str) -> Result<Self, ReferenceError> {
        if !is_tag(tag) {
            return Err(ReferenceError::Format(format!("{}:{tag}", self.familiar_name())));
        }
        Ok(Self {
            version: TagOrDigest::Tag(tag.to_owned()),
            ..self.clone()
        })
    }

    /// Returns a reference to a manifest digest in the same repository.
    #[must_use]
    pub fn with_digest(&self, digest: &str) -> Self {
        Self {
            version: TagOrDigest::Digest(digest.to_owned()),
            ..self.clone()
        }
    }

    /// The registry host, as written in references.
    #[must_use]
    pub fn registry(&self) -> &str {
        &self.registry
    }

    /// The repository path within the registry.
    #[must_use]
    pub fn repository(&self) -> &str {
        &self.repository
    }

    /// The tag, or `None` for a digest reference.
    #[must_use]
    pub fn tag(&self) -> Option<&str> {
        match &self.version {
            TagOrDigest::Tag(tag) => Some(tag),
            TagOrDigest::Digest(_) => None,
        }
    }

    /// The digest, or `None` for a tag reference.
    #[must_use]
    pub fn digest(&self) -> Option<&str> {
        match &self.version {
            TagOrDigest::Tag(_) => None,
            TagOrDigest::Digest(digest) => Some(digest),
        }
    }

    /// The tag or digest, as used in registry requests.
    #[must_use]
    pub fn tag_or_digest(&self) -> &str {
        match &self.version {
            TagOrDigest::Tag(text) | TagOrDigest::Digest(text) => text,
        }
    }

    /// Docker's short ("familiar") form: omits the default registry and namespace, but keeps the tag or digest.
    #[must_use]
    pub fn familiar_string(&self) -> String {
        format!("{}{}", self.familiar_name(), self.version)
    }

    /// The repository name without the default registry and namespace.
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

    /// The full `registry/repository` name, without tag or digest.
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

/// Formats the tag or digest with its leading `:` or `@`.
impl fmt::Display for TagOrDigest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tag(tag) => write!(formatter, ":{tag}"),
            Self::Digest(digest) => write!(formatter, "@{digest}"),
        }
    }
}

/// The first component of a reference is a registry if it has a dot or a port, or is `localhost`.
fn is_registry(text: &str) -> bool {
    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, Some(port)),
        None => (text, None),
    };
    let valid_port = port.is_none_or(|port| !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit()));
    let valid_label = |label: &str| {
        !label.is_empty()
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let looks_like_host = port.is_some() || host.contains('.') || host == "localhost";
    looks_like_host && valid_port && host.split('.').all(valid_label)
}

fn is_repository(text: &str) -> bool {
    text.split('/').all(is_valid_path_component)
}

/// Whether `text` consists of lower case alphanumeric runs separated by `.`, `_`, `__` or dashes.
fn is_valid_path_component(text: &str) -> bool {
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
    (1..=MAX_TAG_BYTES).contains(&text.len())
        && text.bytes().next().is_some_and(is_name_char)
        && text
            .bytes()
            .all(|byte| is_name_char(byte) || matches!(byte, b'.' | b'-'))
}

/// Whether `byte` is a lower case hex digit.
#[must_use]
pub fn is_hexadecimal(byte: u8) -> bool {
    matches!(byte, b'0'..=b'9' | b'a'..=b'f')
}

/// Normalizes a reference to its short form, adding `:latest` if it has no tag.
#[must_use]
pub fn normalize_with_tag(reference: &str) -> String {
    let short = reference.strip_prefix("docker.io/").unwrap_or(reference);
    let short = short.strip_prefix("library/").unwrap_or(short);
    let has_tag = short.rsplit('/').next().is_some_and(|last| last.contains(':'));
    if has_tag {
        short.to_owned()
    } else {
        format!("{short}:latest")
    }
}

#[cfg(test)]
mod tests {
    use super::Reference;

    /// Columns: input, normalized form, short form.
    const NORMALIZATION_CASES: &str = "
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
        for line in NORMALIZATION_CASES.lines().filter(|line| !line.trim().is_empty()) {
            let columns: Vec<_> = line.split_whitespace().collect();
            let reference = Reference::parse(columns[0]).unwrap();
            assert_eq!(reference.to_string(), columns[1]);
            assert_eq!(reference.familiar_string(), columns[2]);
            for spelling in &columns[1..] {
                assert_eq!(Reference::parse(spelling).as_ref(), Ok(&reference));
            }
        }
    }

    #[test]
    fn digest_takes_precedence_over_tag() {
        let digest = format!("sha256:{}", "0a".repeat(32));
        for text in [format!("app@{digest}"), format!("docker.io/library/app:1@{digest}")] {
            let reference = Reference::parse(&text).unwrap();
            assert_eq!(reference.familiar_string(), format!("app@{digest}"));
            assert_eq!(reference.to_string(), format!("docker.io/library/app@{digest}"));
            assert_eq!((reference.tag(), reference.digest()), (None, Some(digest.as_str())));
            let error = Reference::parse_tag_target(&text).unwrap_err().to_string();
            assert_eq!(error, "refusing to create a tag with a digest reference");
        }
        let tagged = Reference::parse("localhost:5000/a/b:1").unwrap();
        assert_eq!(
            (tagged.registry(), tagged.repository(), tagged.tag_or_digest()),
            ("localhost:5000", "a/b", "1")
        );
        assert_eq!(tagged.with_tag("2").unwrap().familiar_string(), "localhost:5000/a/b:2");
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
            (&long, "invalid reference format: a name has 255 characters at most"),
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
