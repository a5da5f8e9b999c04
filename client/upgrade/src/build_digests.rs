//! The ways in which earlier releases have hashed a build's files for the label of its image.
//!
//! An image with such a label is still up to date. Building it again would replace the tasks that run it.

/// One of those ways.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EarlierDigest {
    /// Like today's, but without the tags of the commit.
    WithoutTags,
    /// Takes all files and modes as they are, also those in `.git`.
    Exact,
    /// What `Exact` would give in a checkout with umask 002.
    GroupWritable,
}

impl EarlierDigest {
    /// The likeliest first.
    pub const ALL: [Self; 3] = [Self::WithoutTags, Self::Exact, Self::GroupWritable];

    /// The mode that it hashes for a file that has the mode `actual`, and for which today's digest takes `portable`.
    #[must_use]
    pub fn mode(self, actual: u32, portable: u32) -> u32 {
        match self {
            Self::WithoutTags => portable,
            Self::Exact => actual,
            Self::GroupWritable => actual | ((actual & 0o200) >> 3),
        }
    }

    /// Whether it takes only the commit from `.git`, and not its files.
    #[must_use]
    pub fn takes_only_commit(self) -> bool {
        self == Self::WithoutTags
    }
}
