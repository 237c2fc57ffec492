//! The candidate addresses of a node, in the order in which they are dialled.
//!
//! Invariants: the list is bounded, and always contains the address from the cluster map. The
//! address that worked last comes first, so a healthy node costs one dial. An address is only a
//! candidate: the peer that answers there must prove its identity. This module does no I/O.
//! [`super::peer`] keeps the list, and [`super::reach`] dials it.

/// Maximum number of addresses per node. The oldest address is evicted.
const MAX_ADDRESSES: usize = 6;

/// The addresses of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CandidateAddresses {
    /// The address in the cluster map.
    mapped: String,
    /// All addresses, in dialling order.
    all: Vec<String>,
    /// The address at which the node was last reached, if it differs from `mapped`.
    alternative_address: Option<String>,
}

impl CandidateAddresses {
    pub(super) fn new(mapped: String) -> Self {
        Self { all: vec![mapped.clone()], mapped, alternative_address: None }
    }

    /// The address in the cluster map.
    pub(super) fn mapped(&self) -> &str {
        &self.mapped
    }

    /// Whether the node was last reached at its address in the cluster map.
    pub(super) const fn is_mapped(&self) -> bool {
        self.alternative_address.is_none()
    }

    /// All addresses, in dialling order. The list is never empty.
    pub(super) fn all(&self) -> &[String] {
        &self.all
    }

    /// Sets the address from the cluster map, and returns whether it has changed.
    pub(super) fn set_mapped(&mut self, addr: &str) -> bool {
        if self.mapped == addr {
            return false;
        }
        let before = std::mem::replace(&mut self.mapped, addr.to_owned());
        self.alternative_address =
            self.alternative_address.take().or(Some(before)).filter(|reached| reached != addr);
        self.put_first(addr);
        true
    }

    /// Puts a reported address first, and returns whether it is new. A known address keeps its
    /// position, because it may already have failed.
    pub(super) fn add(&mut self, addr: &str) -> bool {
        if self.all.iter().any(|known| known == addr) {
            return false;
        }
        self.put_first(addr);
        true
    }

    /// Like [`Self::add`], but puts the address last, and ignores it if the list is full.
    pub(super) fn add_last(&mut self, addr: &str) -> bool {
        let is_new = !self.all.iter().any(|known| known == addr) && self.all.len() < MAX_ADDRESSES;
        if is_new {
            self.all.push(addr.to_owned());
        }
        is_new
    }

    /// Records that the node was reached at `addr`.
    pub(super) fn reached(&mut self, addr: &str) {
        self.alternative_address = (addr != self.mapped).then(|| addr.to_owned());
        self.put_first(addr);
    }

    fn put_first(&mut self, addr: &str) {
        self.all.retain(|known| known != addr);
        self.all.insert(0, addr.to_owned());
        if self.all.len() > MAX_ADDRESSES
            && let Some(oldest) = self.all.iter().rposition(|known| *known != self.mapped)
        {
            self.all.remove(oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn news_come_first_and_what_was_tried_in_vain_does_not() {
        let mut addresses = CandidateAddresses::new("a:1".to_owned());
        assert!(addresses.add("b:1"));
        assert_eq!(addresses.all(), ["b:1", "a:1"]);
        addresses.reached("a:1");
        assert!(!addresses.add("b:1"), "said again");
        assert_eq!(addresses.all(), ["a:1", "b:1"]);
        assert!(addresses.set_mapped("c:1"));
        assert!(!addresses.set_mapped("c:1"));
        assert_eq!(
            (addresses.mapped(), addresses.all()),
            ("c:1", &["c:1", "a:1", "b:1"].map(str::to_owned)[..])
        );
    }

    #[test]
    fn a_node_is_where_the_map_says_until_one_of_them_moves() {
        let mut addresses = CandidateAddresses::new("a:1".to_owned());
        assert!(addresses.is_mapped());
        addresses.set_mapped("b:1");
        assert!(!addresses.is_mapped());
        addresses.reached("b:1");
        assert!(addresses.is_mapped());
        addresses.reached("a:1");
        assert!(!addresses.is_mapped());
        addresses.set_mapped("a:1");
        assert!(addresses.is_mapped());
    }

    #[test]
    fn however_many_are_heard_of_the_maps_stays() {
        let mut addresses = CandidateAddresses::new("map:1".to_owned());
        for n in 0..50 {
            addresses.add(&format!("h{n}:1"));
            assert!(addresses.all().len() <= MAX_ADDRESSES);
            assert!(addresses.all().iter().any(|known| known == "map:1"));
        }
        assert_eq!(addresses.all()[0], "h49:1");
    }
}
