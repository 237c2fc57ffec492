//! Turns the password hashes in InfluxDB's files into hashes that nodes can verify.
//!
//! Invariants: no error contains a hash. A hash that is not accepted leaves its user locked, so no
//! login becomes easier than it was in InfluxDB.

use base64::{
    Engine as _, alphabet,
    engine::{GeneralPurpose, general_purpose::NO_PAD},
};
use quorate_protocol::definition::PasswordHash;

/// bcrypt writes Base64 with an alphabet of its own.
const BASE64: GeneralPurpose = GeneralPurpose::new(&alphabet::BCRYPT, NO_PAD);
/// The number of characters of the salt. The digest follows without a separator.
const SALT_CHARACTERS: usize = 22;

/// The components of a hash such as `$2a$10$SALTDIGEST`.
struct BcryptComponents {
    cost: u32,
    salt: [u8; 16],
    digest: [u8; 23],
}

impl BcryptComponents {
    fn from_text(text: &str) -> Option<Self> {
        // The three prefixes exist because of bugs in other implementations. InfluxDB computes the
        // same hash for all of them.
        let rest = ["$2a$", "$2b$", "$2y$"].iter().find_map(|prefix| text.strip_prefix(prefix))?;
        let (cost, encoded) = rest.split_once('$')?;
        if cost.len() != 2 || !cost.bytes().all(|digit| digit.is_ascii_digit()) {
            return None;
        }

        let (salt, digest) = encoded.split_at_checked(SALT_CHARACTERS)?;
        Some(Self {
            cost: cost.parse().ok()?,
            salt: BASE64.decode(salt).ok()?.try_into().ok()?,
            digest: BASE64.decode(digest).ok()?.try_into().ok()?,
        })
    }

    fn is_of_empty_password(&self) -> bool {
        // The key of bcrypt is the password followed by a NUL.
        bcrypt::bcrypt(self.cost, self.salt, &[0]).starts_with(&self.digest)
    }
}

/// Reads a hash as InfluxDB stores it. `stamp` must be random, and new for each user.
///
/// The error completes the sentence "The user stays locked, because". The call computes one hash,
/// so it may block for about a second.
pub(crate) fn parse(text: &str, stamp: [u8; 32]) -> Result<PasswordHash, &'static str> {
    if text.is_empty() {
        return Err("InfluxDB has stored no password");
    }

    let hash =
        BcryptComponents::from_text(text).ok_or("the hash of the password has an unknown form")?;
    if !PasswordHash::BCRYPT_COSTS.contains(&hash.cost) {
        return Err("the hash of the password has a bcrypt cost outside 4 to 14");
    }
    if hash.is_of_empty_password() {
        return Err("the password is empty");
    }

    Ok(PasswordHash::from_bcrypt(hash.cost, hash.salt, &hash.digest, stamp))
}

/// The salt of a hash as InfluxDB stores it.
pub(crate) fn salt(text: &str) -> Option<[u8; 16]> {
    BcryptComponents::from_text(text).map(|hash| hash.salt)
}

#[cfg(test)]
mod tests {
    use quorate_protocol::definition::HashKind;

    use super::*;

    /// What InfluxDB 1.6.7 has stored for the password "changed later", and for the empty one.
    const USUAL: &str = "$2a$10$50ZV2tIWzIFGMdMlfKq.Dewxi/4V8PwC3k2FpP4bDs3IDKiAmRLGS";
    const EMPTY: &str = "$2a$10$HRI17M05DXgnrPvZ6S4gsuVqTSgwoCg1RewrbbgYQBWVkMUEv4eF6";

    #[test]
    fn a_hash_of_influxdb_keeps_its_components() {
        let hash = parse(USUAL, [7; 32]).unwrap();

        let HashKind::Bcrypt { cost, digest } = hash.kind() else { panic!("it is not bcrypt") };
        assert_eq!(cost, 10);
        assert!(bcrypt::bcrypt(cost, hash.salt, b"changed later\0").starts_with(digest));
        assert_eq!(hash.stamp, [7; 32]);
    }

    #[test]
    fn an_empty_password_leaves_the_user_locked() {
        assert_eq!(parse(EMPTY, [7; 32]), Err("the password is empty"));
        assert_eq!(parse("", [7; 32]), Err("InfluxDB has stored no password"));
    }

    #[test]
    fn a_cost_out_of_bounds_is_refused_with_the_bounds() {
        let costs = PasswordHash::BCRYPT_COSTS;
        let bounds = format!("{} to {}", costs.start(), costs.end());

        for cost in ["$00$", "$03$", "$15$", "$31$", "$99$"] {
            let why = parse(&USUAL.replacen("$10$", cost, 1), [7; 32]).unwrap_err();
            assert!(why.ends_with(&bounds), "{cost}: {why}");
        }
    }

    #[test]
    fn other_forms_are_refused() {
        let cut = (1..USUAL.len()).map(|length| USUAL[..length].to_owned());
        let changed =
            [("$2a", "$2x"), ("$10$", "$+9$"), ("$10$", "$010$"), ("De", "Dé"), ("/", "+")]
                .map(|(from, to)| USUAL.replacen(from, to, 1));

        for text in cut.chain(changed).chain([format!("{USUAL}.")]) {
            let why = parse(&text, [7; 32]).unwrap_err();
            assert!(why.contains("unknown form"), "{text}: {why}");
        }
    }
}
