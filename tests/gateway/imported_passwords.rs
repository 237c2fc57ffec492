//! Users whose bcrypt hashes come from InfluxDB log in with their old passwords, and with no
//! others.
//!
//! Invariant: the real InfluxDB 1.6.7 has made every hash in this file.

use std::time::Duration;

use quorate_backup::{BackupOptions, Restore, RestoreOptions, backup};
use quorate_client::Client;
use quorate_protocol::definition::{Edit, PasswordHash};
use quorate_tests::harness::limit::simulated;
use tempfile::TempDir;
use tokio::time::sleep;

use super::{
    downsampling::{Scene, plan},
    http::{Request, ask},
    logins::{add_gateway, closed},
};

/// The hash of "changed later".
const PLAIN: &str = "$2a$10$50ZV2tIWzIFGMdMlfKq.Dewxi/4V8PwC3k2FpP4bDs3IDKiAmRLGS";
/// The hash of "grün & 5 €".
const ACCENTS: &str = "$2a$10$Zcit0NYPq29TvixN3BRMSu2vT8EBE02rL/4BXPG5FtH3HHeRFKkkO";
/// The hash of the ten digits, repeated to 80 bytes.
const LONG: &str = "$2a$10$6lr0XNHyxViXg5ftzfYUwO5gfC5InfqHwglWXQa3VSiwK/q68GjA.";
/// The hash of 71 times "x", which is the longest password whose end bcrypt sees.
const EDGE: &str = "$2a$10$0sA5F8rHNwy0V/ccUeB/oeO.gjBKTNLN5KatzHmpsmWBmlEi3/ZBm";

/// The time after which an address may try one more wrong password.
const LOGIN_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Decodes bcrypt's variant of Base64.
fn decode<const BYTES: usize>(text: &str) -> [u8; BYTES] {
    let alphabet = "./ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";
    let bits: Vec<_> =
        text.chars().map(|letter| format!("{:06b}", alphabet.find(letter).unwrap())).collect();
    let bits = bits.concat();

    std::array::from_fn(|at| u8::from_str_radix(&bits[at * 8..][..8], 2).unwrap())
}

fn stored(text: &str) -> PasswordHash {
    let (salt, digest) = text.strip_prefix("$2a$10$").unwrap().split_at(22);
    let salt = decode(salt);
    let stamp = std::array::from_fn(|at| salt[at % salt.len()]);

    PasswordHash::from_bcrypt(10, salt, &decode(digest), stamp)
}

async fn create(client: &Client, name: &str, hash: PasswordHash) {
    let edit = Edit::CreateUser { name: name.to_owned(), password: Some(hash), admin: true };
    client.admin().define(edit).await.unwrap();
}

/// The status of a write with this login. The limit on wrong passwords is not reached.
async fn login(scene: &Scene, user: &str, password: &str) -> u16 {
    sleep(LOGIN_RETRY_DELAY).await;

    let password: Vec<_> = password.bytes().map(|byte| format!("%{byte:02x}")).collect();
    let line = format!("POST /write?db=metrics&u={user}&p={}", password.concat());
    let answer = ask(scene.gateways[0].0.addr(), &Request::new(&line).body("m v=1 1")).await;
    answer.unwrap().status
}

#[test]
fn a_hash_is_stored_as_the_specification_says() {
    let hash = stored(PLAIN);

    assert_eq!(hash.rounds, 10);
    assert_eq!(hash.key[..23], decode::<23>(&PLAIN[29..]));
    assert_eq!(hash.key[23..], [0x00, 0x62, 0x63, 0x72, 0x79, 0x70, 0x74, 0x2d, 0x31]);
}

#[test]
fn the_passwords_that_influxdb_accepts_get_in() {
    simulated(async {
        let scene = closed(12_201, "").await;
        for (name, hash) in [("plain", PLAIN), ("accents", ACCENTS), ("long", LONG), ("edge", EDGE)]
        {
            create(&scene.client, name, stored(hash)).await;
        }

        let digits = "0123456789".repeat(8);
        let letters = "x".repeat(72);
        for (user, password, status) in [
            ("plain", "changed later", 204),
            ("plain", "changed late", 401),
            ("plain", "changed later ", 401),
            ("plain", "", 401),
            ("plain", PLAIN, 401),
            ("accents", "grün & 5 €", 204),
            ("accents", "grun & 5 €", 401),
            ("accents", "changed later", 401),
            // Only the first 72 bytes count.
            ("long", &digits, 204),
            ("long", &digits[..72], 204),
            ("long", &digits[..71], 401),
            ("edge", &letters[..71], 204),
            ("edge", &letters, 401),
        ] {
            assert_eq!(login(&scene, user, password).await, status, "{user} with {password:?}");
        }
        scene.finish().await;
    });
}

#[test]
fn a_cost_out_of_bounds_is_not_computed() {
    simulated(async {
        let scene = closed(12_202, "").await;

        // The cost 31 would take days, and bcrypt has no higher one.
        for rounds in [3, 15, 31, 32, PasswordHash::MAX_ROUNDS] {
            let name = format!("u{rounds}");
            create(&scene.client, &name, PasswordHash { rounds, ..stored(PLAIN) }).await;
            assert_eq!(login(&scene, &name, "changed later").await, 401, "{rounds}");
        }
        scene.finish().await;
    });
}

#[test]
fn a_new_password_replaces_the_imported_one() {
    simulated(async {
        let scene = closed(12_203, "").await;
        create(&scene.client, "long", stored(LONG)).await;
        let digits = "0123456789".repeat(8);
        assert_eq!(login(&scene, "long", &digits[..72]).await, 204);

        // The new hash is no bcrypt, so the whole password counts.
        scene.ql(&format!("SET PASSWORD FOR long = '{digits}'")).await;
        assert_eq!(login(&scene, "long", &digits[..72]).await, 401);
        assert_eq!(login(&scene, "long", &digits).await, 204);
        scene.finish().await;
    });
}

#[test]
fn an_imported_password_outlives_a_restart_and_a_restore() {
    simulated(async {
        let mut old = closed(12_204, "").await;
        create(&old.client, "plain", stored(PLAIN)).await;
        old.restart().await;
        assert_eq!(login(&old, "plain", "changed later").await, 204);

        let directory = TempDir::new().unwrap();
        backup(&old.client, directory.path(), &BackupOptions::default()).await.unwrap();
        old.finish().await;

        let mut new = Scene::empty(plan(1), 12_205).await;
        let restore = Restore::prepare(&new.client, directory.path(), RestoreOptions::default());
        restore.await.unwrap().run().await.unwrap();
        let host = new.host(0).await;
        add_gateway(&mut new, host).await;

        assert_eq!(login(&new, "plain", "changed later").await, 204);
        assert_eq!(login(&new, "plain", "wrong").await, 401);
        new.finish().await;
    });
}
