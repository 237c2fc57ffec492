//! Checks the passwords of users, and remembers the answers, because a node needs a tenth of a second for each.
//!
//! An answer is remembered for the address that it came from. Otherwise anybody could guess passwords at the speed of this
//! cache. So an address that has used up its attempts goes on only with the passwords that it has shown before.
//!
//! Invariants: the cache is bounded, and has only salted hashes. A remembered login never waits. One address has at most one
//! check under way, so a flood from it delays the first login of another address by one check.

use std::{
    collections::{HashMap, HashSet},
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use hyper::StatusCode;
use quorate_client::{Client, Token, TokenHash, token_hash};
use tokio::time::{Instant, timeout};

use super::credentials::Login;
use crate::refusal::Refusal;

/// An address may show this many different wrong passwords at once, and then one in each [`ATTEMPT`].
const BURST: u32 = 5;
const ATTEMPT: Duration = Duration::from_secs(2);
/// How long a login may wait for its check.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The most addresses, and the most answers of each kind, that are kept.
const KEPT: usize = 16_384;

pub(super) struct Passwords {
    client: Client,
    salt: u128,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The right and the wrong logins are kept apart, so that a flood of wrong ones cannot displace the right ones.
    answers: [HashSet<TokenHash>; 2],
    /// For each address, the time at which all of its attempts are back. The lock is held during a check.
    addresses: HashMap<IpAddr, Arc<tokio::sync::Mutex<Instant>>>,
}

impl Passwords {
    pub(super) fn new(client: Client) -> Self {
        Self { salt: client.env().next_u128(), client, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn remembered(&self, key: &TokenHash) -> Option<bool> {
        self.state().answers.iter().position(|answers| answers.contains(key)).map(|at| at == 1)
    }

    /// Whether a login has the password of a user with these rights.
    pub(super) async fn check(
        &self,
        address: IpAddr,
        login: &Login,
        user: &Token,
    ) -> Result<bool, Refusal> {
        let address = network(address);
        // The stamp changes with the password, so an old answer is never found again.
        let stamp = u128::from_le_bytes(std::array::from_fn(|at| user.hash[at]));
        let key = token_hash(&format!("{} {stamp} {address} {}", self.salt, login.secret));
        if let Some(is_right) = self.remembered(&key) {
            return Ok(is_right);
        }
        let checked = timeout(TIMEOUT, self.ask(address, key, login, user)).await;
        checked.unwrap_or_else(|_| {
            Err(Refusal::passing("the password could not be checked in time; send it again"))
        })
    }

    async fn ask(
        &self,
        address: IpAddr,
        key: TokenHash,
        login: &Login,
        user: &Token,
    ) -> Result<bool, Refusal> {
        let attempts = self.attempts_of(address);
        let mut rested = attempts.lock().await;
        if let Some(is_right) = self.remembered(&key) {
            return Ok(is_right);
        }
        let before = (*rested).max(Instant::now());
        if before > Instant::now() + ATTEMPT * (BURST - 1) {
            metrics::counter!("quorate_gateway_logins_limited_total").increment(1);
            let text = "too many wrong passwords have come from this address; wait a few seconds";
            return Err(Refusal::new(StatusCode::TOO_MANY_REQUESTS, text));
        }
        // The attempt is charged first, because a sender can hang up before the answer.
        *rested = before + ATTEMPT;
        let answer = self.client.admin().check_password(&login.user, &login.secret, TIMEOUT).await;
        if !matches!(answer, Ok(None)) {
            *rested = before;
        }
        let stamp = answer.map_err(|error| {
            Refusal::passing(format!("no node could check the password: {error}"))
        })?;
        if stamp.is_some_and(|stamp| stamp != user.hash) {
            return Err(Refusal::passing("the password has just changed; send it again"));
        }
        let answers = &mut self.state().answers[usize::from(stamp.is_some())];
        if answers.len() >= KEPT {
            answers.clear();
        }
        answers.insert(key);
        Ok(stamp.is_some())
    }

    fn attempts_of(&self, address: IpAddr) -> Arc<tokio::sync::Mutex<Instant>> {
        let addresses = &mut self.state().addresses;
        if addresses.len() >= KEPT {
            addresses.retain(|_, it| Arc::strong_count(it) > 1);
        }
        Arc::clone(addresses.entry(address).or_insert_with(|| Arc::new(Instant::now().into())))
    }
}

/// An IPv4 address, or the /64 of an IPv6 address, of which one machine can use all.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() >> 64 << 64).into()),
        other => other,
    }
}
