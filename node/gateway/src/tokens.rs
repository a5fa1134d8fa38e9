//! Bearer tokens for the gateways: permissions, buckets and expiry.
//!
//! A token is 32 random bytes encoded as text. Only its hash is stored, in a file that only its
//! owner can read:
//!
//! ```toml
//! [[token]]
//! name = "shop"
//! hash = "5f0c…"                     # BLAKE3 hash of the token
//! allow = "write"                    # read, write or manage
//! buckets = ["carts", "orders-*"]
//! until = "2027-01-01T00:00:00Z"     # optional expiry time
//! options = "r 1 w 2"                # optional defaults for Redis connections
//! ```
//!
//! A gateway never uses a copy of the file that is older than 100 ms, and a revocation waits that
//! long before it returns. Tokens are checked again before each reply. The cluster sees only the
//! gateway's certificate, so a token can never exceed the permissions of that certificate.

use std::{
    fs::{self, File},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use atoll_pki::files::{self, FileError};
use atoll_wire::{BucketPattern, Right};
use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use serde::{Deserialize, Serialize};

pub use self::store::TokenStore;

mod store;

/// The interval between checks of the token file for changes.
const RELOAD_INTERVAL: Duration = Duration::from_millis(100);

/// The name of the token file, which is stored next to the cluster profile.
pub const TOKEN_FILE_NAME: &str = "http-tokens.toml";

/// The prefix that makes a token recognizable, e.g. in a log.
const TOKEN_PREFIX: &str = "atoll_";

/// The lifetime of an unused console login link.
const LINK_TTL: Duration = Duration::from_secs(120);

/// The lifetime of a console session.
pub const SESSION_TTL: Duration = Duration::from_secs(12 * 3600);

/// The maximum number of tokens in a file.
const TOKENS_MAX: usize = 1000;

/// The name, permissions and expiry of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenGrant {
    /// A human-readable name.
    pub name: String,
    /// The hash of the token, in hex.
    hash: String,
    /// The permission on the buckets.
    #[serde(with = "right")]
    pub allow: Right,
    /// The buckets that the permission applies to.
    pub buckets: Vec<BucketPattern>,
    /// The expiry time, if any.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "rfc3339")]
    pub until: Option<SystemTime>,
    /// The initial quorum options of a Redis connection, in `ATOLL.USE` syntax.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub options: String,
    /// True for a console login link, which can only be exchanged for a session token, once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    link: bool,
}

impl TokenGrant {
    /// Returns true if the token has `right` on `bucket`.
    pub fn allows(&self, right: Right, bucket: &str) -> bool {
        // `carts@5f0c21aa` is one of several buckets called `carts`
        let bucket = bucket.split('@').next().unwrap_or(bucket);
        self.allow >= right && self.buckets.iter().any(|pattern| pattern.matches(bucket))
    }

    /// Returns true if the token has expired.
    pub fn is_expired(&self) -> bool {
        self.until.is_some_and(|until| until <= SystemTime::now())
    }
}

/// An error while reading or changing the token file.
#[derive(Debug, thiserror::Error)]
pub enum TokensError {
    /// The file cannot be accessed.
    #[error(transparent)]
    File(#[from] FileError),
    /// The file is accessible to other users.
    #[error("{path} is readable by others (mode {mode:03o}); run: chmod 600 {path}", path = path.display())]
    InsecurePermissions {
        /// The file.
        path: PathBuf,
        /// Its permissions.
        mode: u32,
    },
    /// The file cannot be parsed.
    #[error("invalid token file {}: {reason}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The parse error.
        reason: String,
    },
    /// A token with this name already exists.
    #[error("token `{0}` already exists; revoke it first or choose another name")]
    NameInUse(String),
    /// No token has this name.
    #[error("token `{0}` does not exist")]
    Unknown(String),
    /// The file has reached the token limit.
    #[error("the limit of {TOKENS_MAX} tokens has been reached; revoke unused tokens")]
    TooMany,
}

/// The file that stores the token hashes and grants.
#[derive(Clone, Debug)]
pub struct TokenFile {
    path: PathBuf,
}

/// The TOML structure of the token file.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenFileContents {
    #[serde(default)]
    token: Vec<TokenGrant>,
}

impl TokenFile {
    /// Refers to the token file at `path`, which need not exist yet.
    pub fn at(path: impl Into<PathBuf>) -> Self {
        TokenFile { path: path.into() }
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Loads all tokens. A missing file has none.
    ///
    /// # Errors
    /// See [`TokensError`].
    pub fn load(&self) -> Result<Vec<TokenGrant>, TokensError> {
        self.read()?.map_or(Ok(Vec::new()), |text| self.parse(&text))
    }

    /// Returns the text of the file, or `None` if it does not exist.
    fn read(&self) -> Result<Option<String>, TokensError> {
        let Some(text) = files::read(&self.path)? else { return Ok(None) };
        let metadata = fs::metadata(&self.path).map_err(FileError::context("read", &self.path))?;
        let mode = metadata.permissions().mode() & 0o777;
        if mode & 0o077 != 0 {
            return Err(TokensError::InsecurePermissions { path: self.path.clone(), mode });
        }
        Ok(Some(text))
    }

    fn parse(&self, text: &str) -> Result<Vec<TokenGrant>, TokensError> {
        let contents: TokenFileContents = toml::from_str(text).map_err(|reason| {
            let path = self.path.clone();
            TokensError::Malformed { path, reason: reason.message().to_owned() }
        })?;
        Ok(contents.token)
    }

    /// Generates a token and stores its hash. The token itself is returned and not stored.
    ///
    /// # Errors
    /// See [`TokensError`]. The name may already be in use.
    pub fn create(
        &self,
        name: &str,
        allow: Right,
        buckets: Vec<BucketPattern>,
        until: Option<SystemTime>,
        options: &str,
    ) -> Result<String, TokensError> {
        let token = generate_token();
        self.update(|grants| {
            grants.retain(|grant| grant.name != name || !grant.is_expired());
            if grants.iter().any(|grant| grant.name == name) {
                return Err(TokensError::NameInUse(name.to_owned()));
            }
            if grants.len() >= TOKENS_MAX {
                return Err(TokensError::TooMany);
            }
            let (name, hash) = (name.to_owned(), hash_of(&token));
            grants.push(TokenGrant {
                name,
                hash,
                allow,
                buckets,
                until,
                options: options.to_owned(),
                link: false,
            });
            Ok(())
        })?;
        std::thread::sleep(RELOAD_INTERVAL); // a running gateway then accepts the token
        Ok(token)
    }

    /// Creates a short-lived, single-use console login code for `/ui/enter`.
    ///
    /// # Errors
    /// See [`TokensError`].
    pub fn create_login_link(&self) -> Result<String, TokensError> {
        let link = generate_token();
        self.update(|grants| {
            grants.retain(|grant| !grant.name.starts_with(CONSOLE_PREFIX) || !grant.is_expired());
            if grants.len() >= TOKENS_MAX {
                return Err(TokensError::TooMany);
            }
            let hash = hash_of(&link);
            grants.push(TokenGrant {
                name: format!("{CONSOLE_PREFIX}{}", &hash[..6]),
                hash,
                allow: Right::Write,
                buckets: vec!["*".parse().expect("valid pattern")],
                until: Some(SystemTime::now() + LINK_TTL),
                options: String::new(),
                link: true,
            });
            Ok(())
        })?;
        Ok(link)
    }

    /// Exchanges a login link for a session token and invalidates the link. Returns `None` if the
    /// link is not valid.
    fn redeem_link(&self, link: &str) -> Result<Option<String>, TokensError> {
        let (token, hash) = (generate_token(), hash_of(link));
        // unauthenticated peers can call this, so do not write the file for an unknown link
        if !self.load()?.iter().any(|grant| grant.link && grant.hash == hash) {
            return Ok(None);
        }
        let mut is_valid = false;
        self.update(|grants| {
            let mut links = grants.iter_mut().filter(|grant| grant.link && !grant.is_expired());
            if let Some(grant) = links.find(|grant| grant.hash == hash) {
                grant.hash = hash_of(&token);
                grant.until = Some(SystemTime::now() + SESSION_TTL);
                (grant.link, is_valid) = (false, true);
            }
            Ok(())
        })?;
        Ok(is_valid.then_some(token))
    }

    /// Removes a token, and blocks until no running gateway accepts it.
    ///
    /// # Errors
    /// See [`TokensError`]. The token may not exist.
    pub fn revoke(&self, name: &str) -> Result<(), TokensError> {
        self.update(|grants| {
            let before = grants.len();
            grants.retain(|grant| grant.name != name);
            if grants.len() < before { Ok(()) } else { Err(TokensError::Unknown(name.to_owned())) }
        })?;
        std::thread::sleep(RELOAD_INTERVAL);
        Ok(())
    }

    /// Applies `update` to the file while holding an exclusive lock on its directory.
    fn update(
        &self,
        change: impl FnOnce(&mut Vec<TokenGrant>) -> Result<(), TokensError>,
    ) -> Result<(), TokensError> {
        let dir = files::parent_dir(&self.path);
        let lock = File::open(dir).map_err(FileError::context("open", dir))?;
        lock.lock().map_err(FileError::context("lock", dir))?;
        let mut contents = TokenFileContents { token: self.load()? };
        change(&mut contents.token)?;
        let text = toml::to_string(&contents).expect("tokens are always serializable");
        Ok(files::write(&self.path, &text, files::SECRET)?)
    }
}

/// The name prefix of console links and sessions.
const CONSOLE_PREFIX: &str = "console ";

/// Generates a random token.
fn generate_token() -> String {
    format!("{TOKEN_PREFIX}{}", BASE64URL_NOPAD.encode(&rand::random::<[u8; 32]>()))
}

fn hash_of(token: &str) -> String {
    HEXLOWER.encode(blake3::hash(token.as_bytes()).as_bytes())
}

/// Serializes a [`Right`] by its name.
mod right {
    use atoll_wire::Right;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(
        right: &Right,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(right.as_str())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Right, D::Error> {
        let label = String::deserialize(deserializer)?;
        let right = Right::ALL.into_iter().find(|right| right.as_str() == label);
        right.ok_or_else(|| D::Error::custom(format!("`{label}` is not read, write or manage")))
    }
}

/// Serializes an optional time in RFC 3339 format.
mod rfc3339 {
    use std::time::SystemTime;

    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(
        time: &Option<SystemTime>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match time {
            Some(time) => serializer.collect_str(&humantime::format_rfc3339_seconds(*time)),
            None => serializer.serialize_none(),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<SystemTime>, D::Error> {
        let text = String::deserialize(deserializer)?;
        humantime::parse_rfc3339(&text).map(Some).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patterns(texts: &[&str]) -> Vec<BucketPattern> {
        texts.iter().map(|text| text.parse().expect("a pattern")).collect()
    }

    fn file(dir: &tempfile::TempDir) -> TokenFile {
        TokenFile::at(dir.path().join(TOKEN_FILE_NAME))
    }

    #[test]
    fn token_is_valid_from_creation_to_revocation_and_never_stored() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let file = file(&dir);
        let tokens = TokenStore::open(file.clone()).expect("a missing file has no tokens");
        let token = file
            .create("shop", Right::Write, patterns(&["carts", "o-*"]), None, "")
            .expect("created");
        assert!(!fs::read_to_string(file.path()).expect("a file").contains(&token));

        tokens.reload();
        let grant = tokens.find(&token).expect("the token is valid");
        assert!(grant.allows(Right::Write, "carts") && grant.allows(Right::Read, "o-1"));
        assert!(!grant.allows(Right::Read, "other") && !grant.allows(Right::Manage, "carts"));
        assert!(tokens.find(&token[..token.len() - 1]).is_none());
        assert!(tokens.find("").is_none());

        let duplicate = file.create("shop", Right::Read, patterns(&["*"]), None, "");
        assert!(matches!(duplicate, Err(TokensError::NameInUse(_))));
        file.revoke("shop").expect("the token exists");
        assert!(tokens.find(&token).is_none() && tokens.revalidate(&grant).is_none());
        assert!(matches!(file.revoke("shop"), Err(TokensError::Unknown(_))));
    }

    #[test]
    fn login_link_is_single_use_and_not_a_token() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let file = file(&dir);
        let link = file.create_login_link().expect("created");
        let tokens = TokenStore::open(file.clone()).expect("a file");
        assert!(tokens.find(&link).is_none());
        let token = tokens.redeem_link(&link).expect("the link is valid");
        assert!(tokens.find(&token).expect("the token is valid").allows(Right::Write, "carts"));
        assert!(tokens.redeem_link(&link).is_none() && tokens.redeem_link("").is_none());
        assert!(tokens.redeem_link(&token).is_none(), "a token must not work as a link");
    }

    #[test]
    fn expired_token_is_rejected_and_its_name_is_reusable() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let file = file(&dir);
        let past = SystemTime::now() - Duration::from_secs(1);
        let token =
            file.create("a", Right::Read, patterns(&["*"]), Some(past), "").expect("created");
        let tokens = TokenStore::open(file.clone()).expect("a file");
        assert!(tokens.find(&token).is_none());
        file.create("a", Right::Read, patterns(&["*"]), None, "").expect("the name is free");
        assert_eq!(file.load().expect("a file").len(), 1);
    }

    #[test]
    fn changes_that_keep_the_size_and_modification_time_are_reloaded() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let file = file(&dir);
        let token = file.create("a", Right::Read, patterns(&["x"]), None, "").expect("created");
        let tokens = TokenStore::open(file.clone()).expect("a file");
        let allows = |bucket| {
            tokens.reload();
            tokens.find(&token).is_some_and(|grant| grant.allows(Right::Read, bucket))
        };
        let text = fs::read_to_string(file.path()).expect("a file");
        let handle = File::open(file.path()).expect("a file");
        let modified = handle.metadata().and_then(|file| file.modified()).expect("a time");
        fs::write(file.path(), text.replace("\"x\"", "\"y\"")).expect("writable");
        handle.set_modified(modified).expect("the test owns the file");
        assert!(allows("y") && !allows("x"));

        for (mode, is_usable) in [(0o644, false), (0o600, true)] {
            handle.set_permissions(fs::Permissions::from_mode(mode)).expect("the owner");
            assert_eq!((allows("y"), tokens.is_unavailable()), (is_usable, !is_usable));
        }
    }

    /// The gateway fails closed, because the file may have been changed to revoke a token.
    #[test]
    fn malformed_or_world_readable_file_rejects_all_tokens() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let file = file(&dir);
        let token = file.create("a", Right::Read, patterns(&["*"]), None, "").expect("created");
        let tokens = TokenStore::open(file.clone()).expect("a file");
        assert!(tokens.find(&token).is_some());

        files::write(file.path(), "token = 1", files::SECRET).expect("writable");
        tokens.reload();
        assert!(tokens.find(&token).is_none());
        assert!(matches!(file.load(), Err(TokensError::Malformed { .. })));

        files::write(file.path(), "", files::PUBLIC).expect("writable");
        assert!(matches!(
            TokenStore::open(file),
            Err(TokensError::InsecurePermissions { mode: 0o644, .. })
        ));
    }
}
