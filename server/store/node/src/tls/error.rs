//! TLS configuration errors.

use berth_tls::NamedFileError;

/// An invalid TLS configuration. Each error names the flag at fault.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// An address is served over TLS, but there is no certificate.
    #[error("{flag}: needed, since {listen} are https")]
    NoCertificate {
        /// The missing command-line flag for the certificate file.
        flag: &'static str,
        /// Describes the TLS listen addresses that need the certificate, for the error message.
        listen: &'static str,
    },
    /// There is a certificate, but nothing is served over TLS.
    #[error("{flag}: given, but none of {listen} is https")]
    UnusedCertificate {
        /// The flag that has no effect.
        flag: &'static str,
        /// A description of the affected listen addresses.
        listen: &'static str,
    },
    /// Only one of a port's certificate and key flags was given.
    #[error("{given}: {missing} is needed with it")]
    IncompleteKeyPair {
        /// The certificate or key flag that was given without its counterpart.
        given: &'static str,
        /// The missing certificate or key flag.
        missing: &'static str,
    },
    /// A client certificate without its key, or the reverse.
    #[error("{given}: a certificate and its key are needed together")]
    IncompleteClientKeyPair {
        /// The certificate or key flag that was given without its counterpart.
        given: &'static str,
    },
    /// A setting has no effect without another one.
    #[error("{given}: it has no effect without {needed}; add that, or drop this one")]
    RequiresFlag {
        /// The command-line flag that was given without another flag it depends on.
        given: &'static str,
        /// The missing command-line flag that the given flag requires.
        needed: &'static str,
    },
    /// Two flags are mutually exclusive.
    #[error("{one}: cannot be used with {other}")]
    ConflictingFlags {
        /// One of the two mutually exclusive flags.
        one: &'static str,
        /// The other of the two mutually exclusive flags.
        other: &'static str,
    },
    /// An unknown cipher suite.
    #[error("{flag}: {name:?} is not a known cipher suite; use IANA names")]
    UnknownSuite {
        /// The flag that lists the cipher suites.
        flag: &'static str,
        /// The cipher suite name.
        name: String,
    },
    /// The cipher suite list is too long.
    #[error("{flag}: more than {limit} names")]
    TooManySuites {
        /// The flag that lists the cipher suites.
        flag: &'static str,
        /// The maximum number of names.
        limit: usize,
    },
    /// None of the listed cipher suites is usable.
    #[error("{flag}: none of them is supported with the enabled TLS versions")]
    NoSuite {
        /// The flag that lists the cipher suites.
        flag: &'static str,
    },
    /// No enabled cipher suite is compatible with the certificate's key.
    #[error("{suites}: none of them is compatible with the key of {flag}")]
    NoSuiteForKey {
        /// The cipher suites flag.
        suites: &'static str,
        /// The command-line flag that names the certificate file.
        flag: &'static str,
    },
    /// An unsupported TLS version.
    #[error("{flag} {version:?}: it can be TLS1.2 or TLS1.3")]
    Version {
        /// The flag that specified the TLS version.
        flag: &'static str,
        /// The unsupported TLS version.
        version: String,
    },
    /// The minimum TLS version is above the maximum.
    #[error("{min}: it is above {max}")]
    EmptyVersionRange {
        /// The minimum version flag.
        min: &'static str,
        /// The maximum version flag.
        max: &'static str,
    },
    /// Another member can only be reached over TLS.
    #[error("--initial-cluster: {url} is https, which needs {flag}")]
    PeerRequiresTls {
        /// The peer's URL.
        url: String,
        /// The missing command-line flag that is needed to reach the peer over TLS.
        flag: &'static str,
    },
    /// The scheme of this member's advertised peer URL does not match its listener.
    #[error("--initial-cluster: this member's {url} and its listen address are not both https, or both http")]
    SchemeMismatch {
        /// The advertised URL.
        url: String,
    },
    /// rustls rejected the protocol configuration.
    #[error("TLS cannot be set up")]
    Setup(#[source] rustls::Error),
    /// A file cannot be used.
    #[error(transparent)]
    File(#[from] NamedFileError),
}
