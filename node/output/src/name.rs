//! Names as people and scripts read and type them: keys, elements of sets, fields of maps. Their bytes can be any.
//!
//! ```text
//!   cart:7         the name of these bytes
//!   %%tmp%0Aa      tmp, a line break, a: behind %% each %XX is the byte XX, and there is at least one of them
//!   %%             the name without bytes
//! ```
//!
//! A name is printed as it is if a line, a terminal and a shell's `read` leave it alone and a command takes it for a name;
//! else in the second form. So whatever is printed can be typed back, and stands for the same bytes. The second form has only
//! letters, digits and `%_./`, which no shell changes, and none of what separates names in our own arguments (`=`, `:`, `,`).
//! Two percent signs begin no text that was URL-encoded.

use std::{fmt, str};

use bytes::Bytes;
use serde::{Serialize, Serializer};

use crate::steers;

/// What the bytes of a name are, whatever they look like when printed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Name(Bytes);

/// How the second form begins.
const ESCAPED: &str = "%%";

impl Name {
    /// Reads either form.
    ///
    /// # Errors
    /// It begins like the second form and goes on otherwise.
    pub fn parse(typed: &[u8]) -> Result<Name, String> {
        let Some(escaped) = typed.strip_prefix(ESCAPED.as_bytes()) else {
            return Ok(Name(Bytes::copy_from_slice(typed)));
        };
        let refused = || {
            let literal = Name(Bytes::copy_from_slice(typed)).escaped();
            format!(
                "what begins with %% has %XX in it for each byte XX that is escaped; the name that begins with %% itself is \
                 typed as `{literal}`"
            )
        };
        if !escaped.is_empty() && !escaped.contains(&b'%') {
            return Err(refused()); // rather than mean another name than the one that is typed
        }
        let (mut name, mut rest) = (Vec::with_capacity(escaped.len()), escaped);
        while let [first, behind @ ..] = rest {
            rest = match (first, behind) {
                (b'%', [high, low, behind @ ..]) => {
                    let digit = |digit: &u8| char::from(*digit).to_digit(16);
                    let byte = digit(high).zip(digit(low)).ok_or_else(refused)?;
                    name.push(u8::try_from((byte.0 << 4) | byte.1).expect("two digits"));
                    behind
                }
                (b'%', _) => return Err(refused()),
                (_, _) => {
                    name.push(*first);
                    behind
                }
            };
        }
        Ok(Name(name.into()))
    }

    /// The bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The bytes, shared.
    pub fn bytes(&self) -> Bytes {
        self.0.clone()
    }

    /// As it stands before its kind in the path of a field.
    pub fn in_path(&self) -> String {
        match self.plain() {
            Some(text) if !text.contains(':') => text.to_owned(),
            Some(_) | None => self.escaped(),
        }
    }

    /// For a list whose names end with NUL: the bytes as they are, if they can be told from another name then.
    pub fn before_nul(&self) -> Bytes {
        match self.0.contains(&0) || self.0.starts_with(ESCAPED.as_bytes()) || self.0.is_empty() {
            true => self.escaped().into(),
            false => self.bytes(),
        }
    }

    /// The first form, if it will do.
    fn plain(&self) -> Option<&str> {
        let text = str::from_utf8(&self.0).ok()?;
        let is_plain = !text.is_empty()
            && text.trim().len() == text.len()
            && !text.starts_with('-') // an option
            && !text.starts_with(ESCAPED)
            && !text.contains(steers);
        is_plain.then_some(text)
    }

    fn escaped(&self) -> String {
        let mut text = ESCAPED.to_owned();
        for byte in &self.0 {
            match is_literal(*byte) {
                true => text.push(char::from(*byte)),
                false => text.push_str(&format!("%{byte:02X}")),
            }
        }
        text
    }
}

/// What stands for itself in the second form. A name of nothing else is never escaped.
fn is_literal(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"_./".contains(&byte)
}

impl From<&Bytes> for Name {
    fn from(bytes: &Bytes) -> Name {
        Name(bytes.clone())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.plain() {
            Some(text) => f.write_str(text),
            None => f.write_str(&self.escaped()),
        }
    }
}

impl Serialize for Name {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// An argument of this type takes both forms, and bytes that are no text.
#[cfg(feature = "arguments")]
impl clap::builder::ValueParserFactory for Name {
    type Parser = clap::builder::ValueParser;

    fn value_parser() -> Self::Parser {
        use clap::builder::{OsStringValueParser, TypedValueParser as _, ValueParser};
        let parse = |typed: std::ffi::OsString| Name::parse(typed.as_encoded_bytes());
        ValueParser::new(OsStringValueParser::new().try_map(parse))
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};

    use super::*;

    fn back(name: &[u8]) {
        let name = Name(Bytes::copy_from_slice(name));
        let printed = name.to_string();
        assert_eq!(Name::parse(printed.as_bytes()), Ok(name.clone()), "{printed:?}");
        assert_eq!(Name::parse(name.in_path().as_bytes()), Ok(name.clone()));
        assert_eq!(Name::parse(&name.before_nul()), Ok(name.clone()));
        assert!(!printed.contains(steers) && !printed.starts_with('-'), "{printed:?}");
        assert_eq!(printed.trim(), printed, "a shell's `read` takes the edges off");
        assert!(!printed.is_empty() && !name.in_path().contains(':'));
        assert!(!name.before_nul().contains(&0));
    }

    /// Whatever is printed can be typed back: all names of up to two bytes, all of up to five that are made of what has a meaning
    /// somewhere, and many of any length.
    #[test]
    fn what_is_printed_is_the_same_name_when_typed() {
        back(b"");
        (0..=u8::MAX).for_each(|byte| back(&[byte]));
        (0..=u16::MAX).for_each(|bytes| back(&bytes.to_be_bytes()));
        let special = b"%2a- \n:\xff";
        for length in 3..=5u32 {
            for number in 0..special.len().pow(length) {
                let digit = |place| special[number / special.len().pow(place) % special.len()];
                back(&(0..length).map(digit).collect::<Vec<u8>>());
            }
        }
        let mut chance = SmallRng::seed_from_u64(1);
        for _ in 0..1_000 {
            let length = chance.random_range(0..200);
            back(&(0..length).map(|_| chance.random()).collect::<Vec<u8>>());
            let text = (0..length).map(|_| chance.random::<char>()).collect::<String>();
            back(text.as_bytes());
        }
    }

    /// Ordinary names look as they always did.
    #[test]
    fn how_names_look() {
        let check = |name: &[u8], printed: &str| {
            assert_eq!(Name(Bytes::copy_from_slice(name)).to_string(), printed);
        };
        for plain in ["cart:7", "a b", "100%", "a%20b", "C:\\temp", "grün", "x=y,z", "a-b", "'q'"]
        {
            check(plain.as_bytes(), plain);
        }
        check(b"tmp\na", "%%tmp%0Aa");
        check(b"\xff/x", "%%%FF/x");
        check(b"--all", "%%%2D%2Dall");
        check(b" a", "%%%20a");
        check(b"%%a", "%%%25%25a");
        check("a\u{202e}b".as_bytes(), "%%a%E2%80%AEb");
    }

    /// What looks escaped and is not is refused, with the way to type it; it is never another name.
    #[test]
    fn half_an_escape_is_refused() {
        for typed in ["%%a", "%%a%", "%%a%0", "%%a%zz", "%%%"] {
            let error = Name::parse(typed.as_bytes()).expect_err(typed);
            let (_, literal) = error.split_once('`').expect("it is quoted");
            let name = Name::parse(literal.trim_end_matches('`').as_bytes());
            assert_eq!(name.as_ref().map(Name::as_bytes), Ok(typed.as_bytes()), "{error}");
        }
    }
}
