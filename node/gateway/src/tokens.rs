//! Bearer tokens: who may come in, to which buckets, until when.
//!
//! A token is 32 random bytes as text. Only its hash is kept, in a file that its owner alone can read:
//!
//! ```toml
//! [[token]]
//! name = "shop"
//! hash = "5f0c…"                     # blake3 of the token, which nobody can turn back
//! may = "write"                      # read, write or manage
//! buckets = ["carts", "orders-*"]
//! until = "2027-01-01T00:00:00Z"     # absent: no end
//! choices = "r 1 w 2"                # defaults of Redis connections; absent: the bucket's
//! ```
//!
//! A gateway never uses a copy of the file that is older than 100 ms, and a revocation waits that
//! long before it returns. Tokens are checked again before each reply. The cluster itself
//! knows nothing of tokens: it sees the certificate of the door, so no token can do what that certificate may not.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use atoll_pki::files::{self, FileError};
use atoll_wire::{BucketPattern, Right};
use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// How often the file is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The name of the file beside the profile of the cluster.
pub const FILE: &str = "http-tokens.toml";

/// What a token begins with: whoever finds one in a log knows what it is.
const BEGINS: &str = "atoll_";

/// How long a link to the console waits for somebody.
const LINK_LASTS: Duration = Duration::from_secs(120);

/// How long somebody who came by a link stays.
pub const SESSION_LASTS: Duration = Duration::from_secs(12 * 3600);

/// Most tokens in a file.
const TOKENS_MAX: usize = 1000;

/// Whom a token lets in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// Whose it is, for people.
    pub name: String,
    /// The hash of the token, in hex.
    hash: String,
    /// What may be done with the buckets.
    #[serde(with = "right")]
    pub may: Right,
    /// With which.
    pub buckets: Vec<BucketPattern>,
    /// When it ends.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "moment")]
    pub until: Option<SystemTime>,
    /// The quorum choices that a Redis connection begins with, as `ATOLL.USE` takes them.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub choices: String,
    /// It is a link to the console: good for nothing but one exchange for a token.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    link: bool,
}

impl Grant {
    /// Whether it lets its owner do this with a bucket.
    pub fn allows(&self, right: Right, bucket: &str) -> bool {
        // `carts@5f0c21aa` is one of several buckets called `carts`
        let bucket = bucket.split('@').next().unwrap_or(bucket);
        self.may >= right && self.buckets.iter().any(|pattern| pattern.covers(bucket))
    }

    /// Whether it is over.
    pub fn is_over(&self) -> bool {
        self.until.is_some_and(|until| until <= SystemTime::now())
    }
}

/// Why the file cannot be used, or changed so.
#[derive(Debug, thiserror::Error)]
pub enum TokensError {
    /// The file itself.
    #[error(transparent)]
    File(#[from] FileError),
    /// Others can read it.
    #[error("{path} is readable by others (mode {mode:03o}); run: chmod 600 {path}", path = path.display())]
    Open {
        /// The file.
        path: PathBuf,
        /// Its permissions.
        mode: u32,
    },
    /// It is no list of tokens.
    #[error("{} is no list of tokens: {reason}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// Why.
        reason: String,
    },
    /// A name stands for one token.
    #[error("there is a token `{0}` already; revoke it first, or choose another name")]
    Taken(String),
    /// Nobody has it.
    #[error("there is no token `{0}`")]
    Unknown(String),
    /// There are as many as there may be.
    #[error("there are {TOKENS_MAX} tokens, as many as a file may have; revoke some")]
    TooMany,
}

/// The file in which they lie.
#[derive(Clone, Debug)]
pub struct TokenFile {
    path: PathBuf,
}

/// The whole of it.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Contents {
    #[serde(default)]
    token: Vec<Grant>,
}

impl TokenFile {
    /// The file at this path, which need not exist yet.
    pub fn at(path: impl Into<PathBuf>) -> Self {
        TokenFile { path: path.into() }
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// All tokens; none if there is no file.
    ///
    /// # Errors
    /// See [`TokensError`].
    pub fn load(&self) -> Result<Vec<Grant>, TokensError> {
        let Some(text) = files::read(&self.path)? else { return Ok(Vec::new()) };
        let found = fs::metadata(&self.path).map_err(FileError::of("read", &self.path))?;
        let mode = found.permissions().mode() & 0o777;
        if mode & 0o077 != 0 {
            return Err(TokensError::Open { path: self.path.clone(), mode });
        }
        let contents: Contents = toml::from_str(&text).map_err(|reason| {
            let path = self.path.clone();
            TokensError::Malformed { path, reason: reason.message().to_owned() }
        })?;
        Ok(contents.token)
    }

    /// Draws a token and lets it in. It is given back once and kept nowhere.
    ///
    /// # Errors
    /// See [`TokensError`]; the name may be taken.
    pub fn create(
        &self,
        name: &str,
        may: Right,
        buckets: Vec<BucketPattern>,
        until: Option<SystemTime>,
        choices: &str,
    ) -> Result<String, TokensError> {
        let token = drawn();
        self.change(|all| {
            all.retain(|grant| grant.name != name || !grant.is_over());
            if all.iter().any(|grant| grant.name == name) {
                return Err(TokensError::Taken(name.to_owned()));
            }
            if all.len() >= TOKENS_MAX {
                return Err(TokensError::TooMany);
            }
            let (name, hash) = (name.to_owned(), hash_of(&token));
            all.push(Grant {
                name,
                hash,
                may,
                buckets,
                until,
                choices: choices.to_owned(),
                link: false,
            });
            Ok(())
        })?;
        Ok(token)
    }

    /// Makes a link to the console: what somebody shows at `/ui/enter`, once and soon.
    ///
    /// # Errors
    /// See [`TokensError`].
    pub fn link(&self) -> Result<String, TokensError> {
        let link = drawn();
        self.change(|all| {
            all.retain(|grant| !grant.name.starts_with(CONSOLE) || !grant.is_over());
            if all.len() >= TOKENS_MAX {
                return Err(TokensError::TooMany);
            }
            let hash = hash_of(&link);
            all.push(Grant {
                name: format!("{CONSOLE}{}", &hash[..6]),
                hash,
                may: Right::Write,
                buckets: vec!["*".parse().expect("a pattern")],
                until: Some(SystemTime::now() + LINK_LASTS),
                choices: String::new(),
                link: true,
            });
            Ok(())
        })?;
        Ok(link)
    }

    /// A token for a link, which is good no more; none if it was not.
    fn exchange(&self, link: &str) -> Result<Option<String>, TokensError> {
        let (token, hash) = (drawn(), hash_of(link));
        // strangers can ask as well: nothing is written for them
        if !self.load()?.iter().any(|grant| grant.link && grant.hash == hash) {
            return Ok(None);
        }
        let mut is_good = false;
        self.change(|all| {
            let mut links = all.iter_mut().filter(|grant| grant.link && !grant.is_over());
            if let Some(grant) = links.find(|grant| grant.hash == hash) {
                grant.hash = hash_of(&token);
                grant.until = Some(SystemTime::now() + SESSION_LASTS);
                (grant.link, is_good) = (false, true);
            }
            Ok(())
        })?;
        Ok(is_good.then_some(token))
    }

    /// Removes a token, and blocks until no running gateway accepts it.
    ///
    /// # Errors
    /// See [`TokensError`]; there may be none of that name.
    pub fn revoke(&self, name: &str) -> Result<(), TokensError> {
        self.change(|all| {
            let before = all.len();
            all.retain(|grant| grant.name != name);
            if all.len() < before { Ok(()) } else { Err(TokensError::Unknown(name.to_owned())) }
        })?;
        std::thread::sleep(LOOK_EVERY);
        Ok(())
    }

    /// One change after the other: whoever changes the file holds the lock of its folder.
    fn change(
        &self,
        change: impl FnOnce(&mut Vec<Grant>) -> Result<(), TokensError>,
    ) -> Result<(), TokensError> {
        let folder = files::folder_of(&self.path);
        let lock = File::open(folder).map_err(FileError::of("open", folder))?;
        lock.lock().map_err(FileError::of("lock", folder))?;
        let mut contents = Contents { token: self.load()? };
        change(&mut contents.token)?;
        let text = toml::to_string(&contents).expect("it is plain data");
        Ok(files::write(&self.path, &text, files::SECRET)?)
    }
}

/// What the names of those begin with who came by a link.
const CONSOLE: &str = "console ";

/// A new token. Whoever finds one in a log knows what it is.
fn drawn() -> String {
    format!("{BEGINS}{}", BASE64URL_NOPAD.encode(&rand::random::<[u8; 32]>()))
}

fn hash_of(token: &str) -> String {
    HEXLOWER.encode(blake3::hash(token.as_bytes()).as_bytes())
}

/// The tokens as the door knows them.
pub struct Tokens {
    file: TokenFile,
    known: Mutex<Known>,
}

struct Known {
    looked: Instant,
    /// Which file it was: it is replaced as a whole.
    stamp: Option<(u64, u64, SystemTime)>,
    grants: BTreeMap<String, Arc<Grant>>,
}

impl Tokens {
    /// Those of this file.
    ///
    /// # Errors
    /// See [`TokensError`].
    pub fn of(file: TokenFile) -> Result<Self, TokensError> {
        let stamp = stamp(file.path());
        let grants = by_hash(file.load()?);
        let known = Mutex::new(Known { looked: Instant::now(), stamp, grants });
        Ok(Tokens { file, known })
    }

    /// What a token stands for now; none if nothing.
    pub fn find(&self, token: &str) -> Option<Arc<Grant>> {
        // whoever measures how long this takes learns of a hash, and not of the token
        self.find_hash(&hash_of(token))
    }

    /// Returns the current grant of a token that was found earlier, or `None` if it was revoked.
    pub(crate) fn find_again(&self, earlier: &Grant) -> Option<Arc<Grant>> {
        self.find_hash(&earlier.hash)
    }

    fn find_hash(&self, hash: &str) -> Option<Arc<Grant>> {
        let mut known = self.known.lock();
        if known.looked.elapsed() >= LOOK_EVERY {
            known.look(&self.file);
        }
        let grant = known.grants.get(hash);
        grant.filter(|grant| !grant.is_over() && !grant.link).cloned()
    }

    /// A token for a link to the console; none if the link is good no more.
    pub fn enter(&self, link: &str) -> Option<String> {
        let token = self.file.exchange(link).unwrap_or_else(|error| {
            tracing::warn!(%error, "nobody is let in until the tokens can be written");
            None
        });
        self.known.lock().look(&self.file);
        token
    }
}

impl Known {
    fn look(&mut self, file: &TokenFile) {
        self.looked = Instant::now();
        let stamp = stamp(file.path());
        if stamp.is_some() && stamp == self.stamp {
            return;
        }
        self.stamp = stamp;
        // a file that cannot be read may have taken somebody's token away: then nobody comes in
        let grants = file.load().inspect_err(|error| {
            tracing::warn!(%error, "nobody is let in until the tokens can be read");
        });
        self.grants = by_hash(grants.unwrap_or_default());
    }
}

fn by_hash(grants: Vec<Grant>) -> BTreeMap<String, Arc<Grant>> {
    grants.into_iter().map(|grant| (grant.hash.clone(), Arc::new(grant))).collect()
}

fn stamp(path: &Path) -> Option<(u64, u64, SystemTime)> {
    let found = fs::metadata(path).ok()?;
    Some((found.ino(), found.len(), found.modified().ok()?))
}

/// Rights by their words.
mod right {
    use atoll_wire::Right;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(
        right: &Right,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(right.word())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Right, D::Error> {
        let word = String::deserialize(from)?;
        let right = Right::ALL.into_iter().find(|right| right.word() == word);
        right.ok_or_else(|| D::Error::custom(format!("`{word}` is not read, write or manage")))
    }
}

/// Moments as RFC 3339 has them.
mod moment {
    use std::time::SystemTime;

    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(
        moment: &Option<SystemTime>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match moment {
            Some(moment) => serializer.collect_str(&humantime::format_rfc3339_seconds(*moment)),
            None => serializer.serialize_none(),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<SystemTime>, D::Error> {
        let text = String::deserialize(from)?;
        humantime::parse_rfc3339(&text).map(Some).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patterns(texts: &[&str]) -> Vec<BucketPattern> {
        texts.iter().map(|text| text.parse().expect("a pattern")).collect()
    }

    fn file(folder: &tempfile::TempDir) -> TokenFile {
        TokenFile::at(folder.path().join(FILE))
    }

    /// As if the time between two looks were over.
    fn look_now(tokens: &Tokens) {
        tokens.known.lock().look(&tokens.file);
    }

    /// From its creation to its revocation, with what it may do in between; the token itself lies nowhere.
    #[test]
    fn the_life_of_a_token() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = file(&folder);
        let tokens = Tokens::of(file.clone()).expect("no file is no token");
        let token = file
            .create("shop", Right::Write, patterns(&["carts", "o-*"]), None, "")
            .expect("created");
        assert!(!fs::read_to_string(file.path()).expect("a file").contains(&token));

        look_now(&tokens);
        let grant = tokens.find(&token).expect("it is let in");
        assert!(grant.allows(Right::Write, "carts") && grant.allows(Right::Read, "o-1"));
        assert!(!grant.allows(Right::Read, "other") && !grant.allows(Right::Manage, "carts"));
        assert!(tokens.find(&token[..token.len() - 1]).is_none());
        assert!(tokens.find("").is_none());

        let again = file.create("shop", Right::Read, patterns(&["*"]), None, "");
        assert!(matches!(again, Err(TokensError::Taken(_))));
        file.revoke("shop").expect("it was there");
        assert!(tokens.find(&token).is_none() && tokens.find_again(&grant).is_none());
        assert!(matches!(file.revoke("shop"), Err(TokensError::Unknown(_))));
    }

    /// A link opens nothing itself, and gives a token once.
    #[test]
    fn a_link_is_good_once() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = file(&folder);
        let link = file.link().expect("made");
        let tokens = Tokens::of(file.clone()).expect("a file");
        assert!(tokens.find(&link).is_none());
        let token = tokens.enter(&link).expect("it is good");
        assert!(tokens.find(&token).expect("let in").allows(Right::Write, "carts"));
        assert!(tokens.enter(&link).is_none() && tokens.enter("").is_none());
        assert!(tokens.enter(&token).is_none(), "a token is no link");
    }

    /// A token that is over opens nothing, and its name is free again.
    #[test]
    fn a_token_ends() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = file(&folder);
        let past = SystemTime::now() - Duration::from_secs(1);
        let token =
            file.create("a", Right::Read, patterns(&["*"]), Some(past), "").expect("created");
        let tokens = Tokens::of(file.clone()).expect("a file");
        assert!(tokens.find(&token).is_none());
        file.create("a", Right::Read, patterns(&["*"]), None, "").expect("the name is free");
        assert_eq!(file.load().expect("a file").len(), 1);
    }

    /// Whoever opens the file to others, or breaks it, closes the door: it may have been changed to take a token away.
    #[test]
    fn a_file_that_cannot_be_trusted_lets_nobody_in() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = file(&folder);
        let token = file.create("a", Right::Read, patterns(&["*"]), None, "").expect("created");
        let tokens = Tokens::of(file.clone()).expect("a file");
        assert!(tokens.find(&token).is_some());

        files::write(file.path(), "token = 1", files::SECRET).expect("writable");
        look_now(&tokens);
        assert!(tokens.find(&token).is_none());
        assert!(matches!(file.load(), Err(TokensError::Malformed { .. })));

        files::write(file.path(), "", files::PUBLIC).expect("writable");
        assert!(matches!(Tokens::of(file), Err(TokensError::Open { mode: 0o644, .. })));
    }
}
