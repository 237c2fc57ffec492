//! Tokens, for senders that have no certificate: they show a secret to a gateway.
//!
//! Invariants: a secret is drawn here and given to the caller, once. The cluster gets its hash alone, and nothing that
//! has a secret can be printed by accident.

use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use quorate_protocol::{
    change::Change,
    code::Code,
    grant::Access,
    id::MetaIndex,
    message::Tokens,
    token::{Token, TokenHash},
};

use crate::{Client, env::Env, error::Error};

/// What secrets begin with, so that people and scanners recognise one where it should not be.
const PREFIX: &str = "quorate_";

/// What a token allows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TokenRights {
    /// Whether it may create and drop databases, and read and write all of them.
    pub admin: bool,
    /// What it may do in every database, including databases that are created later.
    pub all: Access,
    /// Names of databases, with what else it may do in each.
    pub databases: Vec<(String, Access)>,
}

/// The secret of a new token. It has no `Debug` and no `Display`.
pub struct TokenSecret(String);

impl TokenSecret {
    fn draw(env: &Env) -> Self {
        Self(format!("{PREFIX}{:032x}{:032x}", env.next_u128(), env.next_u128()))
    }

    /// The text that senders show to gateways. Keep it: the cluster has only its hash.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

/// The hash of a secret, which its token has.
#[must_use]
pub fn token_hash(secret: &str) -> TokenHash {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, secret.as_bytes()).as_ref());
    hash
}

/// The answer of a node about tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenNews {
    /// The index of the map with these tokens.
    pub index: MetaIndex,
    /// Whether the cluster has any token, even if none of them concerns this client.
    pub any: bool,
    /// A number that stands for exactly the tokens that concern this client.
    pub edition: u64,
    /// These tokens, by name. None if the client already has this edition.
    pub tokens: Option<Vec<Token>>,
}

impl Client {
    /// Creates a token. A sender that shows its secret to a gateway may do what `rights` say.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use quorate_client::{Access, TokenRights};
    ///
    /// let databases = vec![("metrics".to_owned(), Access::WRITE)];
    /// let secret = client.create_token("telegraf", &TokenRights { databases, ..Default::default() }).await?;
    /// std::fs::write("telegraf.token", secret.reveal()).expect("a place for it");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Code::AlreadyExists`] if a token has this name. After an earlier call without an answer it may be the token of
    /// that call, whose secret is lost: revoke it. [`Code::DatabaseNotFound`], [`Code::Invalid`],
    /// [`Code::Unauthorised`]; [`Code::Unsupported`] while a node runs an earlier version; as [`Self::change`].
    pub async fn create_token(
        &self,
        name: &str,
        rights: &TokenRights,
    ) -> Result<TokenSecret, Error> {
        let secret = TokenSecret::draw(&self.core.env);
        let TokenRights { admin, all, databases } = rights.clone();
        let (name, hash) = (name.to_owned(), token_hash(secret.reveal()));
        let create = Change::CreateToken { name, hash, admin, all, databases };
        self.change(create).await.map_err(known)?;
        Ok(secret)
    }

    /// Lets a token do what `rights` say, besides what it may do already. Its secret stays the same. A token loses its
    /// rights in a database when that is dropped; this gives it rights in a new database of the same name.
    ///
    /// # Errors
    /// [`Code::Invalid`] if there is no token of this name, or if `rights.admin` is set: only a new token can be an
    /// admin. [`Code::DatabaseNotFound`], [`Code::Unauthorised`]; [`Code::Unsupported`] while a node runs an earlier
    /// version; as [`Self::change`].
    pub async fn grant_token(&self, name: &str, rights: &TokenRights) -> Result<(), Error> {
        let TokenRights { admin, all, databases } = rights.clone();
        if admin {
            return Err(Error::refused(Code::Invalid, "only a new token can have the role admin"));
        }
        let grant = Change::GrantToken { name: name.to_owned(), all, databases };
        self.change(grant).await.map(drop).map_err(known)
    }

    /// Revokes a token. Gateways refuse its secret within a second, unless they reach no node.
    ///
    /// # Errors
    /// [`Code::Invalid`] if there is none of this name; [`Code::Unauthorised`]; as [`Self::change`].
    pub async fn revoke_token(&self, name: &str) -> Result<(), Error> {
        let revoke = Change::RevokeToken { name: name.to_owned() };
        self.change(revoke).await.map(drop).map_err(known)
    }

    /// All tokens, by name, if this client is an admin. Otherwise the tokens that allow something which this client may
    /// do itself, with only that.
    ///
    /// # Errors
    /// [`Error::Refused`] with the code of the last node that was asked, [`Code::Unavailable`] if none is up within
    /// `timeout`, [`Code::Unsupported`] if all run an earlier version.
    pub async fn tokens(&self, timeout: Duration) -> Result<Vec<Token>, Error> {
        self.newer_tokens(0, timeout).await.map(|news| news.tokens.unwrap_or_default())
    }

    /// As [`Self::tokens`], for frequent calls: leaves the tokens out if they are still those of `edition`, which an
    /// earlier answer has named.
    ///
    /// # Errors
    /// As [`Self::tokens`].
    pub async fn newer_tokens(&self, edition: u64, timeout: Duration) -> Result<TokenNews, Error> {
        let request = |meta_index| Tokens { meta_index, edition };
        let (told, list) = self.core.ask_any(Tokens::MINOR, request, timeout).await?;
        let read = || postcard::from_bytes(&list);
        let tokens = (told.edition != edition).then(read).transpose();
        let tokens = tokens.map_err(|why| Error::refused(Code::Malformed, why.to_string()))?;
        Ok(TokenNews { index: told.index, any: told.any, edition: told.edition, tokens })
    }
}

/// A node of an earlier version cannot read the change at all.
fn known(error: Error) -> Error {
    match error.code() {
        Code::Malformed => {
            let detail = "a node runs an earlier version, which does not know this command: upgrade all nodes";
            Error::refused(Code::Unsupported, detail)
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fmt::Debug, marker::PhantomData};

    use super::*;

    /// `Printable::<T>::IS` is the inherent constant if `T` can be printed, and that of the trait if not.
    #[allow(dead_code)]
    struct Printable<T>(PhantomData<T>);

    trait Otherwise {
        const IS: bool = false;
    }

    impl<T> Otherwise for Printable<T> {}

    impl<T: Debug> Printable<T> {
        const IS: bool = true;
    }

    #[test]
    fn a_secret_cannot_be_printed() {
        let printable = [Printable::<TokenRights>::IS, Printable::<TokenSecret>::IS];
        assert_eq!(printable, [true, false]);
    }

    #[test]
    fn secrets_have_256_bits_and_are_all_different() {
        let env = Env::system();
        let secrets: Vec<TokenSecret> = (0..100).map(|_| TokenSecret::draw(&env)).collect();
        let digits = secrets.iter().map(|secret| secret.reveal().strip_prefix(PREFIX).unwrap());
        let digits: BTreeSet<&str> = digits.collect();
        assert_eq!(digits.len(), secrets.len());
        for text in digits {
            assert!(text.len() == 64 && text.bytes().all(|it| it.is_ascii_hexdigit()), "{text}");
        }
    }

    #[test]
    fn the_hash_of_a_secret_is_that_of_its_text() {
        let hash = token_hash("secret");
        let hex: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b");
    }
}
