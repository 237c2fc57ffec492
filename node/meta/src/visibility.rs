//! Filters the map for clients with grants.
//!
//! Invariant: a client's map contains only the databases that it may use. Grants do not limit nodes
//! and admins.

use quorate_certs::{Identity, Role};
use quorate_protocol::{
    encoding,
    grant::{ClientGrants, OTHERS},
    id::DatabaseId,
    map::{ClusterMap, MapUpdate},
};

use crate::map_history::{News, encode, encode_whole};

/// The grants that limit a client. `None` means that only its certificate limits it.
pub fn limits<'m>(map: &'m ClusterMap, identity: &Identity) -> Option<&'m ClientGrants> {
    if identity.permits(Role::Admin) {
        return None;
    }
    map.limits(identity.name()).map(AsRef::as_ref)
}

/// Removes the databases that a client may not see from the updates of its map.
pub fn visible(mut news: News, identity: &Identity) -> News {
    let map = &news.map;
    let name = identity.name();
    if news.updates.is_empty() || identity.permits(Role::Admin) {
        return news;
    }

    // The client is affected by a change of its own grants. If it has none, it is affected by a
    // change of the default entry, `OTHERS`.
    let own = map.grants_of(name).is_some();
    let regranted = |client: &String| client == name || (client == OTHERS && !own);
    let regranted = news.regranted.iter().any(regranted);
    match limits(map, identity) {
        None if !regranted => {}
        // The client's grants have changed, so its map may have too few databases or too many.
        limits if regranted => news.updates = vec![(news.index, whole(map, limits))],

        // The client may use only some databases, so each update is filtered.
        Some(limits) if limits.all.is_none() => {
            for (_, update) in &mut news.updates {
                // The first byte is the variant, and 0 is a whole map. That is encoded again from
                // `map`, because decoding a large map is slow.
                if update.first() == Some(&0) {
                    *update = whole(map, Some(limits));
                } else if let Ok(MapUpdate::Delta(mut delta)) = encoding::from_bytes(update) {
                    delta.changes.retain(|change| {
                        change.database().is_none_or(|database| sees(limits, database))
                    });
                    *update = encode(&MapUpdate::Delta(delta));
                }
            }
        }
        _ => {}
    }

    news
}

fn sees(limits: &ClientGrants, database: DatabaseId) -> bool {
    !limits.access(database).is_none()
}

/// The whole map as an update, without the databases that are not granted.
fn whole(map: &ClusterMap, limits: Option<&ClientGrants>) -> bytes::Bytes {
    let mut map = map.clone();
    if let Some(limits) = limits {
        map.databases.retain(|database| sees(limits, database.id));
        map.schemas.retain(|schema| sees(limits, schema.database));
    }
    encode_whole(&map)
}
