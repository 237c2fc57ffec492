//! Checks the passwords of users, and caches the results, because a node needs a tenth of a second
//! for each check.
//!
//! A node checks each password only once, even if it comes from several addresses. The cache must
//! not speed up guessing, so each address has a token bucket of attempts. Logins that are new for
//! an address are checked one after the other, and only while the address has attempts left. A
//! wrong password uses up an attempt, and the next login waits until a node has computed that
//! password's hash.
//!
//! Invariants:
//!
//! - Only a password that a node has found wrong is refused permanently, or uses up an attempt.
//! - A login stays in the queue when its sender disconnects, and its result is cached.
//! - A login that was already answered for its address never waits.
//! - An address has at most one check in progress, so a flood from it delays the first login of
//!   another address by only one check.
//! - Memory is bounded, and the cache is keyed by salted hashes.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    hash::Hash,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use quorate_client::{
    Client,
    admin::{TokenHash, token_hash},
};
use quorate_memory::MutexExt;
use quorate_protocol::id::MetaIndex;
use tokio::{
    sync::{OnceCell, Semaphore, watch},
    time::{Instant, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{credentials::PresentedLogin, token_cache::CachedAccount};
use crate::http::{advice::explain, refusal::HttpRefusal};

/// An address may try this many different wrong passwords at once, and then one per
/// [`ATTEMPT_INTERVAL`].
const MAX_BURST_ATTEMPTS: u32 = 5;
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(2);
/// How long a request waits behind other logins.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(3);
/// How much longer a request waits if a node is checking its login by then. A small, busy machine
/// needs seconds for one hash, and a shell or a browser does not retry.
const SLOW_HASH_TIMEOUT: Duration = Duration::from_secs(12);
/// How long the nodes may take for one check. It is long, because a timeout wastes the work of
/// hashing.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// The most checks in flight to the nodes. A node computes one hash at a time, so the second check
/// only hides the round trip.
const MAX_CONCURRENT_CHECKS: usize = 2;
/// The most queued logins of all addresses. Half of them are reserved for the first login of an
/// address.
const MAX_QUEUED_LOGINS: usize = 2_048;
const MAX_QUEUED_PER_ADDRESS: usize = 256;
/// The most addresses, and the most answers of each kind, that are cached.
const MAX_CACHE_ENTRIES: usize = 16_384;
/// The cluster accepts no longer password.
const MAX_PASSWORD_BYTES: usize = 1 << 10;

/// The salted hash of a presented password and of the user's *stamp*. The stamp is a value in the
/// metadata that changes whenever the user's password does.
type PasswordCacheKey = [u8; 16];
/// Whether a password is right, or why that is not known.
type PasswordCheckAnswer = Result<bool, HttpRefusal>;
/// The stamp of the user's password if the login is right, `None` if it is wrong, or the reason why
/// no node has answered.
type NodeVerdict = Result<Option<TokenHash>, String>;
/// Asks a node to check a login, using a map that has at least the given index.
type CheckAtNode =
    Box<dyn Fn(PresentedLogin, MetaIndex) -> BoxFuture<'static, NodeVerdict> + Send + Sync>;

/// The handle for checking passwords. Dropping it ends all checks.
pub(super) struct PasswordVerifier {
    salt: u128,
    checker: Arc<SharedPasswordChecker>,
    end: CancellationToken,
}

/// The state that the requests share with the tasks that work through the queues.
struct SharedPasswordChecker {
    nodes: CheckAtNode,
    check_slots: Semaphore,
    state: Mutex<PasswordCheckState>,
}

/// A presented password, together with the version of the user that it is checked against.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct PasswordClaim {
    key: PasswordCacheKey,
    /// See [`CachedAccount::since`].
    since: MetaIndex,
}

/// A login that is new for its address.
#[derive(Clone)]
struct QueuedLogin {
    claim: PasswordClaim,
    login: PresentedLogin,
    stamp: TokenHash,
    answer: watch::Sender<Option<PasswordCheckAnswer>>,
}

#[derive(Default)]
struct PasswordCheckState {
    /// The answers that the nodes have given.
    answer_cache: PasswordAnswerCache<()>,
    /// The answers that each address has received.
    by_address: PasswordAnswerCache<IpAddr>,
    /// The checks that wait for a node. Addresses with the same login share one.
    pending_checks: HashMap<PasswordClaim, Arc<OnceCell<PasswordCheckAnswer>>>,
    /// The checks that have been sent to a node.
    sent: HashSet<PasswordClaim>,
    addresses: HashMap<IpAddr, AddressThrottle>,
    /// The number of logins in the queues of all addresses.
    queued_logins: usize,
}

/// The rate limit and the queue of one client address.
struct AddressThrottle {
    /// The time at which the address's token bucket is full again.
    refilled_at: Instant,
    /// The waiting logins. While the queue is not empty, a task checks the first of them.
    queue: VecDeque<QueuedLogin>,
}

/// A cache of answers, within a scope `T`. Right and wrong logins are kept apart, so that a flood
/// of wrong logins cannot displace the right ones.
struct PasswordAnswerCache<T> {
    /// The stamp changes with the password, so an old answer is never found again.
    accepted: HashSet<(T, PasswordCacheKey)>,
    /// A node also denies a password while its user shares no right with this gateway, so these
    /// entries expire when the user changes.
    denied: HashSet<(T, PasswordClaim)>,
}

impl PasswordVerifier {
    pub(super) fn new(client: Client) -> Self {
        let salt = client.env().next_u128();
        Self::with_node_check(
            salt,
            Box::new(move |login, index| ask_node(client.clone(), login, index).boxed()),
        )
    }

    fn with_node_check(salt: u128, nodes: CheckAtNode) -> Self {
        let checker = SharedPasswordChecker {
            nodes,
            check_slots: Semaphore::new(MAX_CONCURRENT_CHECKS),
            state: Mutex::default(),
        };
        Self { salt, checker: Arc::new(checker), end: CancellationToken::new() }
    }

    /// Whether a login has the password of this user.
    pub(super) async fn check(
        &self,
        address: IpAddr,
        login: PresentedLogin,
        user: &CachedAccount,
    ) -> PasswordCheckAnswer {
        if login.secret.len() > MAX_PASSWORD_BYTES {
            return Ok(false);
        }

        let address = throttled_network(address);
        let stamp = user.rights.hash;
        let number = u128::from_le_bytes(std::array::from_fn(|at| stamp[at]));
        let hash = token_hash(&format!("{} {number} {}", self.salt, login.secret));
        let claim = PasswordClaim { key: std::array::from_fn(|at| hash[at]), since: user.since };

        let (mut answer, is_first) = {
            let mut state = self.checker.state.locked();
            if let Some(is_right) = state.answer_at_once(address, claim)? {
                return Ok(is_right);
            }
            state
                .enqueue(address, QueuedLogin { claim, login, stamp, answer: Default::default() })?
        };

        if is_first {
            let checking = Arc::clone(&self.checker).check_queue(address);
            tokio::spawn(self.end.clone().run_until_cancelled_owned(checking).map(drop).boxed());
        }

        if timeout(QUEUE_TIMEOUT, answer.changed()).await.is_err()
            && self.checker.state.locked().is_at_node(address, claim)
        {
            let _ = timeout(SLOW_HASH_TIMEOUT, answer.changed()).await;
        }
        let answer = answer.borrow().clone();
        answer.unwrap_or_else(|| {
            Err(HttpRefusal::temporary(
                "the password is still being checked; retry the request shortly",
            ))
        })
    }
}

impl Drop for PasswordVerifier {
    fn drop(&mut self) {
        self.end.cancel();
    }
}

async fn ask_node(client: Client, login: PresentedLogin, index: MetaIndex) -> NodeVerdict {
    // The request names the client's map. A node with an older map could deny a password that has
    // just been set.
    if timeout(CHECK_TIMEOUT, client.watch().wait_for(|map| map.index >= index)).await.is_err() {
        return Err("the gateway has not received the newest cluster map".to_owned());
    }
    metrics::counter!("quorate_gateway_password_checks_total").increment(1);
    let checked = client.admin().check_password(&login.user, &login.secret, CHECK_TIMEOUT).await;
    checked.map_err(|error| explain(&error, &error.advice()))
}

impl SharedPasswordChecker {
    /// Answers the logins of an address in their order, until none is left.
    async fn check_queue(self: Arc<Self>, address: IpAddr) {
        let mut next = self.state.locked().address(address).queue.front().cloned();
        while let Some(waiting) = next {
            let answer = self.check_login(address, &waiting).await;
            next = self.state.locked().dequeue(address, waiting.claim, &answer);
            waiting.answer.send_replace(Some(answer));
        }
    }

    async fn check_login(&self, address: IpAddr, waiting: &QueuedLogin) -> PasswordCheckAnswer {
        let check = {
            let mut state = self.state.locked();
            state.address(address).check_limit()?;
            if let Some(is_right) = state.answer_cache.get((), waiting.claim) {
                return Ok(is_right);
            }
            Arc::clone(state.pending_checks.entry(waiting.claim).or_default())
        };

        let begun = Instant::now();
        let answer = check.get_or_init(|| self.check_at_node(waiting)).await.clone();
        if answer.is_err() {
            // A failed check uses up no attempt, but it reveals that the password is not cached.
            // The delay keeps it from being a faster way to guess.
            sleep_until(begun + ATTEMPT_INTERVAL).await;
        }
        answer
    }

    async fn check_at_node(
        &self,
        QueuedLogin { claim, login, stamp, .. }: &QueuedLogin,
    ) -> PasswordCheckAnswer {
        let _slot = self.check_slots.acquire().await;
        self.state.locked().sent.insert(*claim);

        let answer = match (self.nodes)(login.clone(), claim.since).await {
            Ok(Some(found)) if found != *stamp => {
                Err(HttpRefusal::temporary("the password has just changed; retry the request"))
            }
            Ok(found) => Ok(found.is_some()),
            Err(why) => {
                Err(HttpRefusal::temporary(format!("no node could check the password: {why}")))
            }
        };

        let mut state = self.state.locked();
        state.pending_checks.remove(claim);
        state.sent.remove(claim);
        answer.inspect(|is_right| state.answer_cache.put((), *claim, *is_right))
    }
}

impl PasswordCheckState {
    /// Finds or adds the state of an address. If the table is full, this first evicts the idle
    /// addresses with a full bucket, and all idle addresses if that frees too little.
    fn address(&mut self, address: IpAddr) -> &mut AddressThrottle {
        let now = Instant::now();
        if self.addresses.len() >= MAX_CACHE_ENTRIES && !self.addresses.contains_key(&address) {
            self.addresses.retain(|_, known| !known.queue.is_empty() || known.refilled_at > now);
            if self.addresses.len() > MAX_CACHE_ENTRIES / 2 {
                self.addresses.retain(|_, known| !known.queue.is_empty());
            }
        }
        self.addresses
            .entry(address)
            .or_insert(AddressThrottle { refilled_at: now, queue: VecDeque::new() })
    }

    /// Returns the cached answer to a login, unless the login must be checked by a node or wait
    /// behind another login of its address.
    fn answer_at_once(
        &mut self,
        address: IpAddr,
        claim: PasswordClaim,
    ) -> Result<Option<bool>, HttpRefusal> {
        if let Some(is_right) = self.by_address.get(address, claim) {
            return Ok(Some(is_right));
        }
        let own = self.address(address);
        own.check_limit()?;
        // If the queues have no capacity for a wrong password, a right one must be refused too.
        // Otherwise guesses would cost nothing.
        if !own.queue.is_empty() || self.queued_logins >= MAX_QUEUED_LOGINS {
            return Ok(None);
        }
        Ok(self
            .answer_cache
            .get((), claim)
            .inspect(|is_right| self.record_answer(address, claim, *is_right)))
    }

    /// Whether a login is first in its queue and has been sent to a node.
    fn is_at_node(&mut self, address: IpAddr, claim: PasswordClaim) -> bool {
        self.sent.contains(&claim)
            && self.address(address).queue.front().is_some_and(|first| first.claim == claim)
    }

    /// Queues a login unless it is queued already. Returns the receiver of its answer, and whether
    /// the queue needs a task.
    fn enqueue(
        &mut self,
        address: IpAddr,
        login: QueuedLogin,
    ) -> Result<(watch::Receiver<Option<PasswordCheckAnswer>>, bool), HttpRefusal> {
        let all = self.queued_logins;
        let queue = &mut self.address(address).queue;
        if let Some(same) = queue.iter().find(|waiting| waiting.claim == login.claim) {
            return Ok((same.answer.subscribe(), false));
        }
        let answer = login.answer.subscribe();
        let is_first = queue.is_empty();
        let most = if is_first { MAX_QUEUED_LOGINS } else { MAX_QUEUED_LOGINS / 2 };
        if all >= most || queue.len() >= MAX_QUEUED_PER_ADDRESS {
            return Err(HttpRefusal::temporary(
                "too many logins are queued; retry the request shortly",
            ));
        }
        queue.push_back(login);
        self.queued_logins += 1;
        Ok((answer, is_first))
    }

    /// Ends the first login of an address, and returns the next one.
    fn dequeue(
        &mut self,
        address: IpAddr,
        claim: PasswordClaim,
        answer: &PasswordCheckAnswer,
    ) -> Option<QueuedLogin> {
        if let Ok(is_right) = answer {
            self.record_answer(address, claim, *is_right);
        }
        self.queued_logins -= 1;
        let queue = &mut self.address(address).queue;
        queue.pop_front();
        if queue.is_empty() {
            queue.shrink_to_fit();
        }
        queue.front().cloned()
    }

    /// Caches the first answer to a login from this address. A wrong password uses up an attempt.
    fn record_answer(&mut self, address: IpAddr, claim: PasswordClaim, is_right: bool) {
        self.by_address.put(address, claim, is_right);
        if !is_right {
            let refilled_at = &mut self.address(address).refilled_at;
            *refilled_at = Instant::now().max(*refilled_at) + ATTEMPT_INTERVAL;
        }
    }
}

impl AddressThrottle {
    /// Refuses an address that has no attempts left. The login may be right, so the refusal is
    /// temporary, and senders keep their points.
    fn check_limit(&self) -> Result<(), HttpRefusal> {
        if self.refilled_at <= Instant::now() + ATTEMPT_INTERVAL * (MAX_BURST_ATTEMPTS - 1) {
            return Ok(());
        }
        metrics::counter!("quorate_gateway_logins_limited_total").increment(1);
        Err(HttpRefusal::temporary(
            "too many wrong passwords have come from this address; wait a few seconds",
        ))
    }
}

impl<T> Default for PasswordAnswerCache<T> {
    fn default() -> Self {
        Self { accepted: HashSet::new(), denied: HashSet::new() }
    }
}

impl<T: Copy + Eq + Hash> PasswordAnswerCache<T> {
    fn get(&self, scope: T, claim: PasswordClaim) -> Option<bool> {
        let is_right = self.accepted.contains(&(scope, claim.key));
        (is_right || self.denied.contains(&(scope, claim))).then_some(is_right)
    }

    fn put(&mut self, scope: T, claim: PasswordClaim, is_right: bool) {
        if is_right {
            insert_bounded(&mut self.accepted, (scope, claim.key));
        } else {
            insert_bounded(&mut self.denied, (scope, claim));
        }
    }
}

/// Inserts an item. A full set is cleared first, which is the whole eviction policy.
fn insert_bounded<T: Eq + Hash>(set: &mut HashSet<T>, item: T) {
    if set.len() >= MAX_CACHE_ENTRIES {
        set.clear();
    }
    set.insert(item);
}

/// Returns an IPv4 address unchanged, and the /64 of an IPv6 address, because one machine can use
/// that whole network.
fn throttled_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() >> 64 << 64).into()),
        other => other,
    }
}

#[cfg(test)]
mod tests;
