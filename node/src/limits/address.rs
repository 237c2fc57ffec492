//! Limits the handshakes of each remote IP address, before the peer's certificate is known, and
//! counts the connections that were admitted afterwards.
//!
//! Invariants: peers that have passed QUIC's address validation count separately from packets that
//! only claim the address, so spoofed packets cannot use up the quota of its real owner. The memory
//! for addresses is bounded. [`super::ServerLimits`] calls this module for every handshake.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use tokio::time::Instant;

use super::LimitsConfig;

/// The shortest time between two sweeps, which remove idle addresses from the table. It is not
/// configurable, because it only bounds the cost of sweeping.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The unit to which the limits apply: an IPv4 address, or an IPv6 /64 network, because one
/// customer usually has a whole /64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct AddressKey(IpAddr);

impl AddressKey {
    pub(super) fn of(addr: SocketAddr) -> Self {
        match addr.ip().to_canonical() {
            IpAddr::V6(ip) => {
                let [a, b, c, d, ..] = ip.segments();
                Self(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into())
            }
            v4 => Self(v4),
        }
    }
}

/// The limit that an address has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExceededLimit {
    Handshakes,
    Rate,
    Addresses,
}

#[derive(Debug)]
struct AddressUsage {
    /// The open connections, handshakes included.
    connections: u32,
    /// The number of handshakes in progress. Index 0 counts peers that have not passed QUIC's
    /// address validation, and index 1 those that have.
    handshakes: [u32; 2],
    /// The token buckets that limit the rate of handshakes, indexed like `handshakes`. One
    /// handshake costs a million tokens.
    tokens: [u64; 2],
    last_refill: Instant,
}

/// The numbers of connections and handshakes of each remote IP address.
#[derive(Debug, Default)]
pub(super) struct AddressLimiter {
    all: HashMap<AddressKey, AddressUsage>,
    /// When idle addresses were last removed from `all`.
    last_sweep: Option<Instant>,
    /// The admitted connections of each address that has any, and their sum.
    admitted_by_key: HashMap<AddressKey, u32>,
    admitted: u32,
}

impl AddressLimiter {
    /// Counts a new connection that begins its handshake, or returns the limit that refuses it.
    /// `proven` says whether the peer has passed QUIC's address validation.
    pub(super) fn enter(
        &mut self,
        key: AddressKey,
        proven: bool,
        limits: &LimitsConfig,
        now: Instant,
    ) -> Result<(), ExceededLimit> {
        let rate = limits.address_handshakes_per_s;
        let burst = u64::from(rate) * u64::from(limits.address_burst.max(1));
        let full = burst.saturating_mul(1_000_000);
        let max_addresses = limits.addresses.max(1) as usize;

        if self.all.len() >= max_addresses && !self.all.contains_key(&key) {
            // The table is full, so remove idle addresses. That is done at most once in
            // `SWEEP_INTERVAL`, because it costs more than a handshake.
            if self.last_sweep.is_none_or(|last_sweep| now - last_sweep >= SWEEP_INTERVAL) {
                self.last_sweep = Some(now);
                self.all.retain(|_, counts| {
                    counts.fill(rate, full, now);
                    counts.connections > 0 || counts.tokens.iter().any(|tokens| *tokens < full)
                });
            }
            if self.all.len() >= max_addresses {
                return Err(ExceededLimit::Addresses);
            }
        }

        let counts = self.all.entry(key).or_insert(AddressUsage {
            connections: 0,
            handshakes: [0; 2],
            tokens: [full; 2],
            last_refill: now,
        });
        counts.fill(rate, full, now);

        let which = usize::from(proven);
        if counts.handshakes[which] >= limits.address_handshakes {
            return Err(ExceededLimit::Handshakes);
        }
        if rate > 0 {
            let left = counts.tokens[which].checked_sub(1_000_000).ok_or(ExceededLimit::Rate)?;
            counts.tokens[which] = left;
        }

        counts.connections += 1;
        counts.handshakes[which] += 1;
        Ok(())
    }

    /// Records the end of a handshake, successful or not.
    pub(super) fn end_handshake(&mut self, key: AddressKey, proven: bool) {
        if let Some(counts) = self.all.get_mut(&key) {
            let handshakes = &mut counts.handshakes[usize::from(proven)];
            *handshakes = handshakes.saturating_sub(1);
        }
    }

    /// Records the end of a connection.
    pub(super) fn leave(&mut self, key: AddressKey) {
        if let Some(counts) = self.all.get_mut(&key) {
            counts.connections = counts.connections.saturating_sub(1);
        }
    }

    /// Counts a connection that has passed the limits on connections.
    pub(super) fn admit(&mut self, key: AddressKey) {
        self.admitted += 1;
        *self.admitted_by_key.entry(key).or_default() += 1;
    }

    /// Records the end of a connection that [`Self::admit`] has counted.
    pub(super) fn release(&mut self, key: AddressKey) {
        let Some(count) = self.admitted_by_key.get_mut(&key) else { return };
        self.admitted -= 1;
        *count -= 1;
        if *count == 0 {
            self.admitted_by_key.remove(&key);
        }
    }

    pub(super) const fn admitted(&self) -> u32 {
        self.admitted
    }

    pub(super) fn admitted_from(&self, key: AddressKey) -> u32 {
        self.admitted_by_key.get(&key).copied().unwrap_or(0)
    }

    /// The address with the most admitted connections, and their number.
    pub(super) fn fullest(&self) -> Option<(IpAddr, u32)> {
        let counts = self.admitted_by_key.iter().map(|(key, count)| (key.0, *count));
        counts.max_by_key(|(address, count)| (*count, *address))
    }
}

impl AddressUsage {
    /// Refills both token buckets, by `rate` tokens for each microsecond and up to `full`.
    fn fill(&mut self, rate: u32, full: u64, now: Instant) {
        let micros = u64::try_from((now - self.last_refill).as_micros()).unwrap_or(u64::MAX);
        self.last_refill = now;
        for tokens in &mut self.tokens {
            *tokens = tokens.saturating_add(micros.saturating_mul(rate.into())).min(full);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(text: &str) -> AddressKey {
        AddressKey::of(text.parse().unwrap())
    }

    fn limits() -> LimitsConfig {
        LimitsConfig {
            address_handshakes: 2,
            address_handshakes_per_s: 10,
            ..LimitsConfig::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn forged_handshakes_take_nothing_from_who_has_proven_the_address() {
        let mut all = AddressLimiter::default();
        let limits = limits();
        let now = Instant::now();
        let one = key("10.0.0.1:5");
        for _ in 0..2 {
            all.enter(one, false, &limits, now).unwrap();
        }
        assert_eq!(all.enter(one, false, &limits, now), Err(ExceededLimit::Handshakes));
        all.enter(one, true, &limits, now).unwrap();
        all.enter(key("10.0.0.2:5"), false, &limits, now).unwrap();
        all.end_handshake(one, false);
        all.enter(one, false, &limits, now).unwrap();
        all.end_handshake(one, false);
        all.enter(one, true, &limits, now).unwrap();
        all.end_handshake(one, true);
        all.enter(one, true, &limits, now).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_rate_is_kept_and_comes_back() {
        let limits = LimitsConfig { address_burst: 3, ..limits() };
        let mut all = AddressLimiter::default();
        let mut now = Instant::now();
        let one = key("[2001:db8::1]:5");
        let mut begin = |now| {
            let begun = all.enter(one, true, &limits, now);
            if begun.is_ok() {
                all.end_handshake(one, true);
                all.leave(one);
            }
            begun
        };
        for _ in 0..30 {
            begin(now).unwrap();
        }
        assert_eq!(begin(now), Err(ExceededLimit::Rate));
        now += Duration::from_millis(99);
        assert_eq!(begin(now), Err(ExceededLimit::Rate));
        now += Duration::from_millis(1);
        begin(now).unwrap();
        assert_eq!(begin(now), Err(ExceededLimit::Rate));
    }

    #[test]
    fn a_network_is_one_address_and_so_is_a_mapped_one() {
        assert_eq!(key("[2001:db8::1]:5"), key("[2001:db8::ffff:2]:9"));
        assert_ne!(key("[2001:db8::1]:5"), key("[2001:db8:0:1::1]:5"));
        assert_eq!(key("[::ffff:10.0.0.1]:5"), key("10.0.0.1:5"));
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_remembered_is_bounded() {
        let limits = LimitsConfig { addresses: 1_000, ..limits() };
        let mut all = AddressLimiter::default();
        let mut now = Instant::now();
        let key = |n: u32| AddressKey(IpAddr::V4(n.into()));
        for n in 0..2_000 {
            let entered = all.enter(key(n), false, &limits, now);
            assert_eq!(entered, if n < 1_000 { Ok(()) } else { Err(ExceededLimit::Addresses) });
            if entered.is_ok() {
                all.leave(key(n));
            }
        }
        assert_eq!(all.all.len(), 1_000);
        now += Duration::from_secs(1);
        all.enter(key(u32::MAX), false, &limits, now).unwrap();
        assert_eq!(all.all.len(), 1);
    }
}
