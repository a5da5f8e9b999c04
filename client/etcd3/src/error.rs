//! Errors of the etcd v3 API. The messages are part of the API, because clients match on them.

use std::fmt;

// gRPC status codes.
const UNKNOWN: i32 = 2;
const INVALID_ARGUMENT: i32 = 3;
const NOT_FOUND: i32 = 5;
const PERMISSION_DENIED: i32 = 7;
const RESOURCE_EXHAUSTED: i32 = 8;
const FAILED_PRECONDITION: i32 = 9;
const OUT_OF_RANGE: i32 = 11;
const UNAVAILABLE: i32 = 14;
const UNAUTHENTICATED: i32 = 16;

macro_rules! errors {
    ($($name:ident $code:ident $text:literal)*) => {
        /// Why a request failed.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Error {
            $(#[doc = $text] $name,)*
        }

        impl Error {
            /// Every etcd v3 error defined in this enum.
            pub const ALL: &[Error] = &[$(Error::$name),*];

            /// The error's gRPC status code.
            pub fn code(self) -> i32 {
                match self {
                    $(Error::$name => $code,)*
                }
            }

            /// The error message sent to the client.
            pub fn text(self) -> &'static str {
                match self {
                    $(Error::$name => $text,)*
                }
            }
        }
    };
}

errors! {
    EmptyKey INVALID_ARGUMENT "etcdserver: key is not provided"
    KeyNotFound INVALID_ARGUMENT "etcdserver: key not found"
    ValueProvided INVALID_ARGUMENT "etcdserver: value is provided"
    LeaseProvided INVALID_ARGUMENT "etcdserver: lease is provided"
    TooManyOps INVALID_ARGUMENT "etcdserver: too many operations in txn request"
    DuplicateKey INVALID_ARGUMENT "etcdserver: duplicate key given in txn request"
    InvalidSortOption INVALID_ARGUMENT "etcdserver: invalid sort option"
    Compacted OUT_OF_RANGE "etcdserver: mvcc: required revision has been compacted"
    FutureRevision OUT_OF_RANGE "etcdserver: mvcc: required revision is a future revision"
    NoSpace RESOURCE_EXHAUSTED "etcdserver: mvcc: database space exceeded"

    LeaseNotFound NOT_FOUND "etcdserver: requested lease not found"
    LeaseExists FAILED_PRECONDITION "etcdserver: lease already exists"
    LeaseTtlTooLarge OUT_OF_RANGE "etcdserver: too large lease TTL"

    MemberExists FAILED_PRECONDITION "etcdserver: member ID already exist"
    PeerUrlExists FAILED_PRECONDITION "etcdserver: Peer URLs already exists"
    MemberBadUrls INVALID_ARGUMENT "etcdserver: given member URLs are invalid"
    MemberNotFound NOT_FOUND "etcdserver: member not found"
    MemberNotLearner FAILED_PRECONDITION "etcdserver: can only promote a learner member"
    LearnerNotReady FAILED_PRECONDITION "etcdserver: can only promote a learner member which is in sync with leader"
    BadLeaderTransferee FAILED_PRECONDITION "etcdserver: bad leader transferee"

    RequestTooLarge INVALID_ARGUMENT "etcdserver: request is too large"
    TooManyRequests RESOURCE_EXHAUSTED "etcdserver: too many requests"

    RootUserMissing FAILED_PRECONDITION "etcdserver: root user does not exist"
    RootRoleMissing FAILED_PRECONDITION "etcdserver: root user does not have root role"
    UserExists FAILED_PRECONDITION "etcdserver: user name already exists"
    UserEmpty INVALID_ARGUMENT "etcdserver: user name is empty"
    UserNotFound FAILED_PRECONDITION "etcdserver: user name not found"
    RoleExists FAILED_PRECONDITION "etcdserver: role name already exists"
    RoleNotFound FAILED_PRECONDITION "etcdserver: role name not found"
    RoleEmpty INVALID_ARGUMENT "etcdserver: role name is empty"
    AuthFailed INVALID_ARGUMENT "etcdserver: authentication failed, invalid user ID or password"
    PermissionNotGiven INVALID_ARGUMENT "etcdserver: permission not given"
    PermissionDenied PERMISSION_DENIED "etcdserver: permission denied"
    RoleNotGranted FAILED_PRECONDITION "etcdserver: role is not granted to the user"
    PermissionNotGranted FAILED_PRECONDITION "etcdserver: permission is not granted to the role"
    AuthNotEnabled FAILED_PRECONDITION "etcdserver: authentication is not enabled"
    InvalidAuthToken UNAUTHENTICATED "etcdserver: invalid auth token"
    InvalidAuthManagement INVALID_ARGUMENT "etcdserver: invalid auth management"

    NoLeader UNAVAILABLE "etcdserver: no leader"
    NotLeader FAILED_PRECONDITION "etcdserver: not leader"
    LeaderChanged UNAVAILABLE "etcdserver: leader changed"
    NotCapable FAILED_PRECONDITION "etcdserver: not capable"
    Stopped UNAVAILABLE "etcdserver: server stopped"
    Timeout UNAVAILABLE "etcdserver: request timed out"
    TimeoutDueToLeaderFail UNAVAILABLE "etcdserver: request timed out, possibly due to previous leader failure"
    Unhealthy UNAVAILABLE "etcdserver: unhealthy cluster"

    ElectionNotLeader UNKNOWN "election: not leader"
    ElectionNoLeader UNKNOWN "election: no leader"
    MissingLeaderKey UNKNOWN "\"leader\" field must be provided"
    SessionExpired UNKNOWN "mutex: session is expired"

    // Berth-specific errors.
    NameTooLong INVALID_ARGUMENT "the name of a user or a role has at most 256 bytes"
    PasswordTooLong INVALID_ARGUMENT "a password has at most 72 bytes"
    TooMuchWork INVALID_ARGUMENT "the ranges of this transaction cover too many keys: split it"
    TooManyUsers RESOURCE_EXHAUSTED "users, roles and permissions may take 2 MiB together"
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

impl std::error::Error for Error {}
