//! Why a port has no TLS.

use berth_tls::NamedFileError;

/// TLS as it was asked for cannot be. Each error names the flag.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// An address is served over TLS, but there is no certificate.
    #[error("{flag}: needed, since {listen} are https")]
    NoCertificate {
        /// The flag that is missing.
        flag: &'static str,
        /// What is listened on.
        listen: &'static str,
    },
    /// There is a certificate, but nothing is served over TLS.
    #[error("{flag}: given, but none of {listen} is https")]
    UnusedCertificate {
        /// The flag that has no effect.
        flag: &'static str,
        /// What is listened on.
        listen: &'static str,
    },
    /// One half of a pair is missing.
    #[error("{given}: {missing} is needed with it")]
    IncompleteKeyPair {
        /// What was given.
        given: &'static str,
        /// What is missing.
        missing: &'static str,
    },
    /// A certificate without its key, or a key without its certificate.
    #[error("{given}: a certificate and its key are needed together")]
    IncompleteClientKeyPair {
        /// What was given.
        given: &'static str,
    },
    /// A setting has no effect without another one.
    #[error("{given}: it has no effect without {needed}")]
    RequiresFlag {
        /// What was given.
        given: &'static str,
        /// What is missing.
        needed: &'static str,
    },
    /// Two settings exclude each other.
    #[error("{one}: not together with {other}")]
    ConflictingFlags {
        /// One of them.
        one: &'static str,
        /// The other one.
        other: &'static str,
    },
    /// A suite that nobody knows.
    #[error("{flag}: {name:?} is no cipher suite that is known here; the names are those of IANA")]
    UnknownSuite {
        /// The flag.
        flag: &'static str,
        /// The name.
        name: String,
    },
    /// The list of suites has no end.
    #[error("{flag}: more than {limit} names")]
    TooManySuites {
        /// The flag.
        flag: &'static str,
        /// The most there may be.
        limit: usize,
    },
    /// Nothing of a list of suites has an effect.
    #[error("{flag}: none of them is spoken with the versions that are")]
    NoSuite {
        /// The flag.
        flag: &'static str,
    },
    /// Every handshake would fail.
    #[error("{suites}: none of them goes with the key of {flag}")]
    NoSuiteForKey {
        /// The flag of the suites.
        suites: &'static str,
        /// The flag of the certificate.
        flag: &'static str,
    },
    /// A version that is not spoken.
    #[error("{flag} {version:?}: it can be TLS1.2 or TLS1.3")]
    Version {
        /// The flag.
        flag: &'static str,
        /// The version.
        version: String,
    },
    /// No version is left.
    #[error("{min}: it is above {max}")]
    EmptyVersionRange {
        /// The flag of the least one.
        min: &'static str,
        /// The flag of the highest one.
        max: &'static str,
    },
    /// Another member can only be reached over TLS.
    #[error("--initial-cluster: {url} is https, which needs {flag}")]
    PeerRequiresTls {
        /// Its URL.
        url: String,
        /// The flag that is missing.
        flag: &'static str,
    },
    /// The others are told one thing, and the member does another.
    #[error("--initial-cluster: this member's {url} and what it listens on are not both https, or both http")]
    SchemeMismatch {
        /// The URL that they are told.
        url: String,
    },
    /// The library refuses its own versions.
    #[error("TLS cannot be set up")]
    Setup(#[source] rustls::Error),
    /// A file cannot be used.
    #[error(transparent)]
    File(#[from] NamedFileError),
}
