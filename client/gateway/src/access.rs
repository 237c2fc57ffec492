//! Authenticates and authorises the senders of requests.
//!
//! A sender presents the secret of a token. The token says which databases the sender may write and
//! read, and whether it may create databases. A user presents a password instead, and has the same
//! kinds of rights.
//!
//! `credentials` extracts the secret from a request, `token_cache` keeps a copy of the tokens and
//! users, and `lease` limits how long that copy counts. `passwords` checks the passwords of users,
//! and `browser` recognises requests from web pages. `audit` logs who made which change, and
//! `senders` counts the points of each token.
//!
//! Invariants:
//!
//! - Nothing is sent to the cluster for a sender who lacks the right to it. The cluster itself
//!   checks only the certificate of this gateway, which may be a node's certificate.
//! - Until a cluster has its first token, it is open only to programs on this machine. A reverse
//!   proxy that does not announce itself counts as such a program.
//! - Until the gateway has fetched the tokens, it admits no sender, and all its refusals are
//!   temporary. The same holds while it has no lease for them, unless its settings waive that.
//! - An `open` gateway requires no token.
//! - Without a token, no web page except the gateway's own can read, hide or delete data.
//! - No response contains any part of a secret.

pub(crate) mod audit;
mod browser;
mod confirm;
mod credentials;
pub(crate) mod fuzzing;
mod lease;
mod passwords;
pub(crate) mod senders;
mod token_cache;

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt;
use hyper::{HeaderMap, Method, StatusCode};
use quorate_client::{
    Client,
    admin::{Access as Rights, ClusterMap, Token},
};
use quorate_influxql::{Name, Owner};
use quorate_protocol::id::MetaIndex;
use tokio::{sync::watch, time::timeout};
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::browser::is_browser;
pub use self::browser::is_foreign_page;
use self::{
    browser::{is_own_host, is_own_origin},
    lease::LoginLease,
    passwords::PasswordVerifier,
    token_cache::TokenCache,
};
use crate::{
    config::GatewayConfig,
    http::{parameters::RequestParameters, refusal::HttpRefusal},
};

/// How long the gateway waits for the tokens at startup, or for a change of the users to arrive. A
/// request waits as long for the lease, and then gets a temporary refusal.
const TOKEN_FETCH_WAIT: Duration = Duration::from_secs(2);

/// The reason why requests fail until the gateway has received the list of tokens.
pub(crate) const STARTING: &str = "the gateway has not loaded the tokens from the cluster yet";

/// The reason why requests fail while the gateway has no lease.
pub(crate) const UNCONFIRMED: &str = "no majority of the nodes confirms the gateway's tokens and \
    passwords, so they may be out of date; 'quorate status' shows the nodes, and the gateway's \
    setting trust_unconfirmed_logins accepts such logins";

const NO_TOKENS: &str = "authorization failed: the cluster has no tokens yet, so the gateway \
    serves only its own machine. Make a token with 'quorate token create NAME --database DB', or \
    start the gateway with --open";

const FOREIGN_HOST: &str = "authorization failed: the cluster has no tokens yet, and a web page \
    could have sent a GET with this Host. Use 127.0.0.1 or localhost in the URL, or send a POST. \
    You can also add the name to the gateway's setting allowed_hosts, or make a token with \
    'quorate token create'";

const FOREIGN_PAGE: &str = "authorization failed: without a token, a browser may do this only \
    from the gateway's own page, opened as localhost, 127.0.0.1 or a name in the gateway's \
    setting allowed_hosts. A reverse proxy must pass the browser's Host header on with its port, \
    in nginx with 'proxy_set_header Host $http_host'. Other pages need a token, and a gateway \
    without --open";

/// Authenticates and authorises requests.
pub(crate) struct AccessControl {
    /// Whether everybody may do everything.
    open: bool,
    /// Host names of this machine, in addition to `localhost`.
    allowed_hosts: Vec<String>,
    /// Whether proxies that name only loopback addresses count as programs on this machine.
    trusts_local_proxies: bool,
    /// The gateway's copy of the tokens and users. It is `None` until the cluster has reported
    /// them.
    known: watch::Receiver<Option<TokenCache>>,
    /// It is `None` if the gateway is open, or trusts that copy without a confirmation.
    lease: Option<LoginLease>,
    map: watch::Receiver<Arc<ClusterMap>>,
    passwords: Option<PasswordVerifier>,
    _token_task: Option<AbortOnDropHandle<()>>,
}

/// Lets a caller wait until the gateway has seen a change of the users.
pub(crate) struct UserUpdates(watch::Receiver<Option<TokenCache>>);

impl UserUpdates {
    /// Waits briefly until the cached users are as new as the map with this index. An open gateway
    /// caches no users, and returns at once.
    pub(crate) async fn wait_for_index(&mut self, index: MetaIndex) {
        let _ = timeout(
            TOKEN_FETCH_WAIT,
            self.0.wait_for(|known| known.as_ref().is_some_and(|users| users.index >= index)),
        )
        .await;
    }
}

/// The sender of a request, as identified by its credentials.
#[derive(Clone)]
pub(crate) enum CallerIdentity {
    /// A sender that may do everything.
    Anybody,
    /// A foreign web page without a token. It may write, and may list and create databases and
    /// policies, except for a policy that would take the place of the default one.
    ForeignPage,
    /// A sender that has presented this token, or the password of the user with these rights.
    Holder {
        token: Arc<Token>,
        is_user: bool,
        /// The current cluster map. It resolves database names, because tokens refer to databases
        /// by id.
        map: watch::Receiver<Arc<ClusterMap>>,
    },
}

impl AccessControl {
    /// Starts a task that keeps the tokens current until this value is dropped. An open gateway
    /// needs no such task.
    pub(crate) async fn start(client: &Client, config: &GatewayConfig) -> Self {
        let open = config.open;
        let allowed_hosts = config.allowed_hosts.clone();
        let (publish, mut known) = watch::channel(None);
        let following =
            (!open).then(|| tokio::spawn(token_cache::follow(client.clone(), publish).boxed()));
        let needs_lease = !open && !config.trust_unconfirmed_logins;
        let lease = needs_lease.then(|| LoginLease::start(client.clone(), known.clone()));
        if let Some(lease) = &lease {
            lease.wait(TOKEN_FETCH_WAIT).await;
        } else if !open {
            let _ = timeout(TOKEN_FETCH_WAIT, known.wait_for(Option::is_some)).await;
        }

        Self {
            open,
            allowed_hosts,
            trusts_local_proxies: config.trusts_local_proxies,
            known,
            lease,
            map: client.watch(),
            passwords: Some(PasswordVerifier::new(client.clone())),
            _token_task: following.map(AbortOnDropHandle::new),
        }
    }

    /// The reason why senders cannot be authenticated now, if there is one.
    pub(crate) fn obstacle(&self) -> Option<&'static str> {
        if !self.open && self.known.borrow().is_none() {
            Some(STARTING)
        } else {
            self.lapsed_lease().map(|_| UNCONFIRMED)
        }
    }

    /// The lease, if the gateway needs one and it is not valid.
    fn lapsed_lease(&self) -> Option<&LoginLease> {
        self.lease.as_ref().filter(|lease| !lease.is_valid())
    }

    /// Refuses temporarily unless the copy of the tokens counts. It waits briefly for a lease,
    /// which a gateway that has just started or reconnected is about to get.
    async fn check_lease(&self) -> Result<(), HttpRefusal> {
        let Some(lease) = self.lapsed_lease() else { return Ok(()) };
        Box::pin(lease.wait(TOKEN_FETCH_WAIT)).await;
        self.obstacle().map_or(Ok(()), |why| Err(retry_later(why)))
    }

    pub(crate) fn user_updates(&self) -> UserUpdates {
        UserUpdates(self.known.clone())
    }

    /// Like [`Self::admit`], but only under the lease, and also admits a user with the right
    /// password.
    pub(crate) async fn log_in(
        &self,
        peer: SocketAddr,
        method: &Method,
        headers: &HeaderMap,
        parameters: &RequestParameters,
    ) -> Result<CallerIdentity, HttpRefusal> {
        self.check_lease().await?;

        // Try the secret as a token first, because checking a password is slow.
        let refusal = match self.admit(peer, method, headers, parameters) {
            Err(refusal) if refusal.status == StatusCode::UNAUTHORIZED => refusal,
            result => return result,
        };

        let Some((login, passwords)) =
            credentials::login(headers, parameters).zip(self.passwords.as_ref())
        else {
            return Err(refusal);
        };

        let name = login.user.clone();
        let find = || self.known.borrow().as_ref()?.users.get(&name).cloned();
        let Some(user) = find() else { return Err(refusal) };
        if !Box::pin(passwords.check(peer.ip(), login, &user)).await? {
            return Err(refusal);
        }

        // A check may take seconds, in which the user can get other rights or another password.
        self.check_lease().await?;
        let now = find().filter(|now| now.rights.hash == user.rights.hash);
        let now = now.ok_or_else(|| {
            HttpRefusal::temporary(
                "the user's account changed during authentication; retry the request",
            )
        })?;
        Ok(CallerIdentity::Holder { token: now.rights, is_user: true, map: self.map.clone() })
    }

    /// Identifies a sender that has a token or needs none, and refuses all others.
    fn admit(
        &self,
        peer: SocketAddr,
        method: &Method,
        headers: &HeaderMap,
        parameters: &RequestParameters,
    ) -> Result<CallerIdentity, HttpRefusal> {
        if self.open {
            let is_foreign = is_foreign_page(method, headers, &self.allowed_hosts);
            return Ok(if is_foreign {
                CallerIdentity::ForeignPage
            } else {
                CallerIdentity::Anybody
            });
        }

        let known = self.known.borrow().clone().ok_or_else(|| retry_later(STARTING))?;
        if !known.any {
            return self.admit_without_tokens(peer, method, headers);
        }

        let Some(hash) = credentials::secret_hash(headers, parameters) else {
            return Err(HttpRefusal::unauthorised("unable to parse authentication credentials"));
        };
        // The lookup is by hash, so its duration reveals nothing about any secret.
        match known.tokens.get(&hash) {
            Some(token) => Ok(CallerIdentity::Holder {
                token: Arc::clone(token),
                is_user: false,
                map: self.map.clone(),
            }),
            None => Err(HttpRefusal::unauthorised("authorization failed")),
        }
    }

    /// While the cluster has no tokens, admits only programs on this machine, and the gateway's own
    /// page in a browser on this machine.
    fn admit_without_tokens(
        &self,
        peer: SocketAddr,
        method: &Method,
        headers: &HeaderMap,
    ) -> Result<CallerIdentity, HttpRefusal> {
        let is_foreign = is_foreign_page(method, headers, &self.allowed_hosts);
        if !is_local_request(peer, headers, self.trusts_local_proxies)
            || (browser::is_from_page(headers) && !is_own_origin(headers, &self.allowed_hosts))
        {
            return Err(HttpRefusal::unauthorised(NO_TOKENS));
        }

        // A browser names the origin of every POST, so POST requests have been checked already.
        if method != Method::POST && !is_own_host(headers, &self.allowed_hosts) {
            return Err(HttpRefusal::unauthorised(FOREIGN_HOST));
        }
        Ok(if is_foreign { CallerIdentity::ForeignPage } else { CallerIdentity::Anybody })
    }
}

fn retry_later(reason: &str) -> HttpRefusal {
    HttpRefusal::temporary(format!("{reason}; retry the request shortly"))
}

/// Whether a request comes from this machine. A request that a proxy has forwarded counts as
/// remote, unless proxies are trusted and every hop that they name is a loopback address. A request
/// with `Via` is always remote, because that header does not name the sender.
fn is_local_request(peer: SocketAddr, headers: &HeaderMap, trusts_proxies: bool) -> bool {
    let are_local = |name: &str, is_local: fn(&str) -> bool| {
        let mut lists = headers.get_all(name).iter();
        lists.all(|list| {
            trusts_proxies && list.to_str().is_ok_and(|hops| hops.split(',').all(is_local))
        })
    };
    let is_for_loopback = |hop: &str| {
        let mut pairs = hop.split(';').filter_map(|pair| pair.trim().split_once('='));
        pairs
            .find(|(key, _)| key.eq_ignore_ascii_case("for"))
            .is_some_and(|(_, address)| is_loopback(address))
    };
    peer.ip().to_canonical().is_loopback()
        && are_local("x-forwarded-for", is_loopback)
        && are_local("x-real-ip", is_loopback)
        && are_local("forwarded", is_for_loopback)
        && !headers.contains_key("via")
}

/// Whether a proxy's text is a loopback address, with or without a port.
fn is_loopback(hop: &str) -> bool {
    let hop = hop.trim().trim_matches('"');
    let ip = hop.parse::<SocketAddr>().map(|addr| addr.ip());
    let ip = ip.or_else(|_| hop.trim_matches(['[', ']']).parse::<IpAddr>());
    ip.is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// Whether a request presents a secret, valid or not.
pub(crate) fn shows_secret(headers: &HeaderMap, parameters: &RequestParameters) -> bool {
    credentials::secret_hash(headers, parameters).is_some()
}

impl CallerIdentity {
    /// The name of the caller's token or user, if it has one.
    pub(crate) fn token_name(&self) -> Option<&str> {
        match self {
            Self::Holder { token, .. } => Some(&token.name),
            Self::Anybody | Self::ForeignPage => None,
        }
    }

    /// The database in which the caller's token or user has these rights, if there is exactly one.
    pub(crate) fn only_database(&self, needed: Rights) -> Option<String> {
        let Self::Holder { token, map, .. } = self else { return None };
        let allows = |rights: Rights| rights.covers(needed);
        let mut granted = token.databases.iter().filter(|grant| allows(grant.access));
        let only = granted.next().filter(|_| !allows(token.all) && granted.next().is_none())?;
        map.borrow().database(only.database).map(|database| database.name.clone())
    }

    /// Checks that the caller has the `needed` rights in at least one database.
    pub(crate) fn may_use_any(&self, needed: Rights) -> Result<(), HttpRefusal> {
        let Self::Holder { token, .. } = self else { return Ok(()) };
        if token.all.covers(needed)
            || token.databases.iter().any(|grant| grant.access.covers(needed))
        {
            return Ok(());
        }
        let (what, role) = if needed.write { ("write to", "write") } else { ("read", "read") };
        Err(self.forbidden(
            &format!("{what} any database"),
            &format!("'quorate token grant' with --role {role} allows it"),
            &format!("GRANT {}", role.to_uppercase()),
        ))
    }

    /// The caller as the owner of continuous queries, if it is a user and not an admin. Those
    /// queries run with only the user's rights.
    pub(crate) fn owner(&self) -> Option<Owner> {
        match self {
            Self::Holder { token, is_user: true, .. } if !token.admin => Some(Owner::new(token)),
            _ => None,
        }
    }

    /// Checks that the caller may delete in a database, drop its policies, and create and drop its
    /// continuous queries. A user needs all rights in that database, and a token needs the role
    /// admin.
    pub(crate) fn may_manage(&self, database: &str) -> Result<(), HttpRefusal> {
        let Some(user) = self.owner() else { return self.may_create() };
        if self.rights(database) == Rights::ALL {
            return Ok(());
        }
        let what = format!("delete, drop or create continuous queries in database {database:?}");
        let grant = format!("GRANT ALL ON {} TO {}", Name(database), Name(user.name()));
        Err(self.forbidden(&what, "", &grant))
    }

    /// Checks that the caller may write to a database. A token for all databases also covers a
    /// database that does not exist yet, which the write creates if `create_databases` is on. No
    /// other token can create a database by writing.
    pub(crate) fn may_write(&self, database: &str) -> Result<(), HttpRefusal> {
        if self.rights(database).write {
            return Ok(());
        }
        Err(self.forbidden(
            &format!("write to database {database:?}"),
            "'quorate token grant' with --role write allows it",
            "GRANT WRITE",
        ))
    }

    /// Builds the refusal of the action `what`. It ends with the advice `for_token`, or with the
    /// statement `for_user` that would grant the right.
    pub(crate) fn forbidden(&self, what: &str, for_token: &str, for_user: &str) -> HttpRefusal {
        let name = self.token_name().unwrap_or_default();
        HttpRefusal::forbidden(match self {
            Self::Holder { is_user: true, .. } => {
                format!(
                    "authorization failed: user '{name}' may not {what}; an admin allows it with {for_user}, provided that the gateway's certificate permits it too"
                )
            }
            _ => format!("authorization failed: token '{name}' may not {what}; {for_token}"),
        })
    }

    /// Checks that the caller may read the points of a database, and the names of its measurements,
    /// series and fields.
    pub(crate) fn may_read(&self, database: &str) -> Result<(), HttpRefusal> {
        self.may_query()?;
        if self.rights(database).read {
            return Ok(());
        }
        Err(self.forbidden(
            &format!("read database {database:?}"),
            "'quorate token grant' with --role read allows it",
            "GRANT READ",
        ))
    }

    /// Checks that the caller may send requests that reveal, hide or delete data. Only foreign
    /// pages may not.
    pub(crate) fn may_query(&self) -> Result<(), HttpRefusal> {
        match self {
            Self::ForeignPage => Err(HttpRefusal::forbidden(FOREIGN_PAGE)),
            _ => Ok(()),
        }
    }

    /// Whether the caller may learn that this database exists.
    pub(crate) fn may_see(&self, database: &str) -> bool {
        !self.rights(database).is_none()
    }

    /// Checks that the caller may create, alter and drop databases and policies.
    pub(crate) fn may_create(&self) -> Result<(), HttpRefusal> {
        match self {
            Self::Holder { token, .. } if !token.admin => {
                let advice = "both the token and the gateway's certificate need the role admin";
                let what = match self.owner() {
                    Some(_) => "do this without being an admin",
                    None => "create, alter, drop or delete",
                };
                let grant = format!("GRANT ALL PRIVILEGES TO {}", Name(&token.name));
                Err(self.forbidden(what, advice, &grant))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the caller may see the metrics of the process and the state of the cluster,
    /// which concern all databases.
    pub(crate) fn may_monitor(&self) -> Result<(), HttpRefusal> {
        match self {
            Self::Holder { token, .. } if !token.admin && !token.all.read => {
                let advice = "both the token and the gateway's certificate need the role admin or read access to all databases";
                Err(self.forbidden(
                    "see metrics or the state of the cluster",
                    advice,
                    "GRANT ALL PRIVILEGES",
                ))
            }
            _ => Ok(()),
        }
    }

    fn rights(&self, database: &str) -> Rights {
        match self {
            Self::Anybody | Self::ForeignPage => Rights::ALL,
            Self::Holder { token, map, .. } => {
                let id = map.borrow().database_named(database).map(|database| database.id);
                id.map_or(token.all, |id| token.access(id))
            }
        }
    }
}

#[cfg(test)]
mod tests;
