//! Manages tokens, the API keys of the gateways. A token is a named set of rights with a secret. A
//! program without a certificate, such as Telegraf, presents the secret to a gateway over HTTP.
//!
//! Invariants: the client generates the secret and returns it to the caller once. The cluster
//! receives only its hash. No type that holds a secret can be printed by accident.

use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use quorate_protocol::{
    boxed,
    change::Change,
    code::Code,
    encoding,
    grant::Access,
    id::MetaIndex,
    message::Tokens,
    token::{LOCK, Token, TokenHash},
};

use quorate_transport::env::Env;

use super::Admin;
use crate::{
    core::cluster::current::current_map_idly,
    error::{Error, Explanation},
};

/// The prefix of every secret, so that people and scanners recognise a leaked secret.
const PREFIX: &str = "quorate_";

/// The rights of a token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TokenRights {
    /// Whether the token may create and drop databases, and read and write all of them.
    pub admin: bool,
    /// The access to every database, including databases that are created later.
    pub all: Access,
    /// Additional access to single databases, by name.
    pub databases: Vec<(String, Access)>,
}

impl TokenRights {
    /// Sets whether the token is an admin.
    #[must_use]
    pub fn admin(self, admin: bool) -> Self {
        Self { admin, ..self }
    }

    /// Sets the access to every database.
    #[must_use]
    pub fn all(self, access: Access) -> Self {
        Self { all: access, ..self }
    }

    /// Adds access to one database.
    #[must_use]
    pub fn database(mut self, name: impl Into<String>, access: Access) -> Self {
        self.databases.push((name.into(), access));
        self
    }
}

/// The secret of a new token. It has no `Debug` and no `Display`.
pub struct TokenSecret(String);

impl TokenSecret {
    fn generate(env: &Env) -> Self {
        Self(format!("{PREFIX}{:032x}{:032x}", env.next_u128(), env.next_u128()))
    }

    /// The text that senders show to gateways. Keep it: the cluster has only its hash.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

/// The hash of a secret, as the cluster stores it in the token.
#[must_use]
pub fn token_hash(secret: &str) -> TokenHash {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, secret.as_bytes()).as_ref());
    hash
}

/// The answer of [`Admin::tokens_if_changed`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenNews {
    /// The index of the map with these tokens.
    pub index: MetaIndex,
    /// Whether gateways require a token. They do if the cluster has a token, even one that this
    /// client cannot see, or if it had one and was not [opened](Admin::open_gateways) since.
    pub any: bool,
    /// A number that identifies the set of tokens that is visible to this client.
    pub edition: u64,
    /// The visible tokens, sorted by name. `None` if the caller already has this edition.
    pub tokens: Option<Vec<Token>>,
}

impl Admin<'_> {
    /// Creates a token. A sender that shows its secret to a gateway gets these rights.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use quorate_client::admin::{Access, TokenRights};
    ///
    /// let rights = TokenRights::default().database("metrics", Access::WRITE);
    /// let secret = client.admin().create_token("telegraf", &rights).await?;
    /// std::fs::write("telegraf.token", secret.reveal()).expect("the directory is writable");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Code::AlreadyExists`] if a token has this name. If an earlier call got no answer, that
    /// call may have created the token; its secret is lost, so revoke it. Also
    /// [`Code::DatabaseNotFound`], [`Code::Invalid`] and [`Code::Unauthorised`].
    /// Also [the errors of all changes](Admin#errors).
    ///
    /// # Cancel safety
    /// If the call is cancelled, the token may still be created. Its secret is then lost, so revoke
    /// it.
    #[boxed]
    pub async fn create_token(
        self,
        name: &str,
        rights: &TokenRights,
    ) -> Result<TokenSecret, Error> {
        let secret = TokenSecret::generate(&self.core.env);
        let TokenRights { admin, all, databases } = rights.clone();
        let name = name.to_owned();
        let hash = token_hash(secret.reveal());
        let create = Change::CreateToken { name, hash, admin, all, databases };
        self.change_metadata(create).await?;
        Ok(secret)
    }

    /// Adds rights to a token. Its secret stays the same. A token loses its rights in a database
    /// when the database is dropped; this call gives it rights in a new database of the same name.
    ///
    /// # Errors
    /// [`Code::Invalid`] if there is no token of this name, or if `rights.admin` is set: only a new
    /// token can be an admin. [`Code::DatabaseNotFound`], [`Code::Unauthorised`].
    /// Also [the errors of all changes](Admin#errors).
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn grant_token(self, name: &str, rights: &TokenRights) -> Result<(), Error> {
        let TokenRights { admin, all, databases } = rights.clone();
        if admin {
            return Err(Error::refused(Code::Invalid, "only a new token can have the role admin"));
        }
        let grant = Change::GrantToken { name: name.to_owned(), all, databases };
        self.change_metadata(grant).await.map(drop)
    }

    /// Revokes a token. Gateways refuse its secret within a second, or by default within a minute
    /// if they are cut off. They keep requiring a token after the last one is revoked, until
    /// [`Self::open_gateways`] is called.
    ///
    /// # Errors
    /// [`Code::Invalid`] if there is no token of this name; [`Code::Unauthorised`].
    /// Also [the errors of all changes](Admin#errors).
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn revoke_token(self, name: &str) -> Result<(), Error> {
        let revoke = Change::RevokeToken { name: name.to_owned() };
        self.change_metadata(revoke).await.map(drop)
    }

    /// Lets gateways serve the programs on their own machine without a token again, as they did
    /// before the first token. Behind a reverse proxy on that machine, this may be everybody. It is
    /// no error if the gateways are open already.
    ///
    /// # Errors
    /// [`Code::Invalid`] while the cluster has a token; [`Code::Unauthorised`].
    /// Also [the errors of all changes](Admin#errors).
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn open_gateways(self) -> Result<(), Error> {
        let timeout = self.core.config.meta_timeout;
        // Refresh the map first, because the list of tokens is only guaranteed to be as new as the
        // client's map.
        self.fresh_map().await?;
        self.core.pool.wake();
        let news = self.tokens_if_changed(0, timeout).await?;
        if news.tokens.is_some_and(|tokens| !tokens.is_empty()) {
            let detail = Explanation::with_remedy(
                "gateways require a token as long as any token exists",
                "revoke all tokens first",
            );
            return Err(Error::refused(Code::Invalid, detail));
        }
        match self.change_metadata(Change::RevokeToken { name: LOCK.to_owned() }).await {
            // The placeholder token that keeps the gateways closed does not exist, so they are
            // already open.
            Err(error) if error.code() == Code::Invalid => Ok(()),
            done => done.map(drop),
        }
    }

    /// Lists the tokens, sorted by name. An admin sees all tokens. Another client sees only the
    /// tokens that share a right with it, reduced to the shared rights. Unless that client may read
    /// and write all databases, it does not see the real names. Each token is then named
    /// `created@`, followed by its [`Token::at_ns`].
    ///
    /// # Errors
    /// [`Error::Refused`] with the code of the last node that was asked, [`Code::Unavailable`] if
    /// none is up within `timeout`.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn tokens(self, timeout: Duration) -> Result<Vec<Token>, Error> {
        self.core.pool.wake();
        self.tokens_if_changed(0, timeout).await.map(|news| news.tokens.unwrap_or_default())
    }

    /// Lists the tokens as [`Self::tokens`] does, but only if they have changed. Pass the `edition`
    /// of the previous answer. If the tokens are still the same, the new answer leaves them out.
    /// This is meant for polling, and does not make an idle client dial its disconnected nodes more
    /// often.
    ///
    /// # Errors
    /// As [`Self::tokens`].
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[doc(hidden)]
    #[boxed]
    pub async fn tokens_if_changed(
        self,
        edition: u64,
        timeout: Duration,
    ) -> Result<TokenNews, Error> {
        let request = |meta_index| Tokens { meta_index, edition };
        let (reply, list) = self.core.ask_any(request, timeout).await?;
        // Filter out the placeholder token that keeps the gateways closed when no real token is
        // left.
        let read = || {
            let tokens = encoding::from_bytes::<Vec<Token>>(&list);
            tokens.map(|tokens| tokens.into_iter().filter(|token| !token.is_lock()).collect())
        };
        let tokens = (reply.edition != edition).then(read).transpose();
        let tokens = tokens.map_err(|why| Error::refused(Code::Malformed, why.to_string()))?;
        Ok(TokenNews { index: reply.index, any: reply.any, edition: reply.edition, tokens })
    }

    /// Returns the index of a map that a majority has confirmed, as
    /// [`Client::current_map`](crate::Client::current_map) does. Tokens of at least this index have
    /// every revocation that was complete before the call. This is meant for polling, like
    /// [`Self::tokens_if_changed`].
    ///
    /// # Errors
    /// As [`Client::current_map`](crate::Client::current_map).
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[doc(hidden)]
    #[boxed]
    pub async fn poll_current_index(self, timeout: Duration) -> Result<MetaIndex, Error> {
        Ok(current_map_idly(self.core, timeout).await?.index)
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fmt::Debug, marker::PhantomData};

    use super::*;

    /// `Printable::<T>::IS` is the inherent constant if `T` can be printed, and that of the trait
    /// if not.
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
        let secrets: Vec<TokenSecret> = (0..100).map(|_| TokenSecret::generate(&env)).collect();
        let digits = secrets.iter().map(|secret| secret.reveal().strip_prefix(PREFIX).unwrap());
        let digits: BTreeSet<&str> = digits.collect();
        assert_eq!(digits.len(), secrets.len());
        for text in digits {
            assert!(
                text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()),
                "{text}"
            );
        }
    }

    #[test]
    fn the_hash_of_a_secret_is_that_of_its_text() {
        let hash = token_hash("secret");
        let hex: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b");
    }
}
