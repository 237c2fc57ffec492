//! Nobody can read restored data who could not at the backup, unless that was granted since. No
//! restore takes away what the living cluster has granted.
//!
//! A seed draws a history of grants, tokens, users and snapshots, and then restores of every kind:
//! of all databases, of one, or of one under a new name, from any snapshot, with or without grants,
//! and into each kind of [`Target`].

use std::collections::BTreeSet;

use quorate_client::admin::{Change, GrantScope};
use quorate_protocol::{
    definition::{Certificate, Edit, PasswordHash},
    grant::{ClientGrants, OTHERS},
    id::DatabaseId,
    token::{Token, TokenHash},
};
use quorate_tests::harness::{
    dice::{Dice, Story},
    limit::soak,
};

use super::*;

const DATABASES: [&str; 2] = ["home", "payroll"];
/// The clients that can have grants of their own. The client `stranger` never has any.
const CLIENTS: [&str; 2] = ["app", "dash"];
const USERS: [&str; 2] = ["ann", "bob"];
/// The number of secrets of tokens, and of serial numbers of certificates. Two clusters draw from
/// the same ones.
const SECRETS: u8 = 3;
/// Stands for a database that a cluster does not have yet.
const FUTURE: DatabaseId = DatabaseId(u32::MAX);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reader {
    Client(&'static str),
    /// The holder of the secret whose hash repeats this byte.
    Token(u8),
    /// A user, with the time of its creation, because a later user of that name is somebody else.
    User(String, u64),
    /// A program on the machine of a gateway, without a login.
    LocalProgram,
}

/// Everything that decides who may read in a cluster, at one moment.
#[derive(Clone, Debug)]
struct Rules {
    databases: BTreeMap<String, DatabaseId>,
    grants: Vec<ClientGrants>,
    tokens: Vec<Token>,
    users: Vec<Token>,
    needs_logins: bool,
    revoked_serials: BTreeSet<Vec<u8>>,
}

impl Rules {
    async fn of(client: &Client) -> Self {
        let admin = client.admin();
        let definitions = admin.definitions().await.unwrap();
        let news = admin.tokens_if_changed(0, TIME_LIMIT).await.unwrap();
        let revoked = definitions.certificates().filter(|certificate| certificate.is_revoked);
        let map = client.map();
        let databases = map.databases.iter().map(|database| (database.name.clone(), database.id));

        Self {
            databases: databases.collect(),
            grants: admin.grants(TIME_LIMIT).await.unwrap(),
            tokens: news.tokens.unwrap_or_default(),
            users: definitions.users().map(|user| user.rights.clone()).collect(),
            needs_logins: news.any,
            revoked_serials: revoked.map(|certificate| certificate.serial.clone()).collect(),
        }
    }

    fn entry(&self, client: &str) -> Option<&ClientGrants> {
        self.grants.iter().find(|grants| grants.client == client)
    }

    /// Those whom a grant, a token or an account lets read the database.
    fn granted(&self, database: DatabaseId) -> BTreeSet<Reader> {
        let mut readers = BTreeSet::new();
        for client in clients() {
            let entry = self.entry(client).or(self.entry(OTHERS));
            if entry.is_some_and(|grants| grants.access(database).read) {
                readers.insert(Reader::Client(client));
            }
        }

        for token in self.tokens.iter().filter(|token| token.access(database).read) {
            readers.insert(Reader::Token(token.hash[0]));
        }
        for user in self.users.iter().filter(|user| user.access(database).read) {
            readers.insert(Reader::User(user.name.clone(), user.at_ns));
        }
        readers
    }

    /// Those who may read the database, also because nobody has limited them.
    fn readers(&self, database: DatabaseId) -> BTreeSet<Reader> {
        let mut readers = self.granted(database);
        let is_unlimited = |client: &&str| self.entry(client).or(self.entry(OTHERS)).is_none();
        readers.extend(clients().filter(is_unlimited).map(Reader::Client));
        if !self.needs_logins {
            readers.insert(Reader::LocalProgram);
        }
        readers
    }
}

fn clients() -> impl Iterator<Item = &'static str> {
    CLIENTS.into_iter().chain(["stranger"])
}

/// The cluster into which a snapshot is restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    /// The cluster that has made the snapshot, and has changed since.
    Source,
    Empty,
    /// It has grants, tokens or users, but has never had a database.
    Prepared,
    /// It is empty when the restore begins, and a writer creates a database before the end.
    Overtaken,
    Used,
}

/// The choices of one seed, and the snapshots that they have led to.
struct Trial {
    dice: Dice,
    story: Story,
    dir: TempDir,
    /// The rules at each snapshot.
    snapshots: Vec<Rules>,
}

impl Trial {
    fn flip(&self) -> bool {
        self.dice.below(2) == 0
    }

    fn pick(&self, names: &[&str]) -> String {
        self.dice.one(names).unwrap().to_owned()
    }

    /// Draws a change of who may read. The cluster refuses those that make no sense in its state.
    fn draw_change(&self, databases: &[&str]) -> Change {
        let client = self.pick(&[CLIENTS[0], CLIENTS[1], OTHERS]);
        let database = self.pick(databases);
        let access = self.dice.one(&[Access::READ, Access::WRITE, Access::ALL]).unwrap();
        let number = self.dice.below(SECRETS.into()) as u8;
        let user = self.pick(&USERS);
        let define = |edit| Change::Define { edit };

        match self.dice.below(16) {
            0..3 => Change::Grant { client, database: Some(database), access },
            3 => Change::Grant { client, database: None, access },
            4 | 5 => Change::Revoke { client, scope: GrantScope::Everything, access: Access::ALL },
            6 => Change::ForgetGrants { client },
            7 | 8 => {
                // Names and secrets are drawn apart, so a name can pass to another holder.
                let name = format!("token{}", self.dice.below(SECRETS.into()));
                let hash: TokenHash = [number; 32];
                let (all, databases) = match self.dice.below(3) {
                    0 => (access, Vec::new()),
                    _ => (Access::NONE, vec![(database, access)]),
                };
                Change::CreateToken { name, hash, admin: false, all, databases }
            }
            9 => Change::RevokeToken { name: format!("token{number}") },
            10 | 11 => {
                let stamp = [self.dice.below(256) as u8; 32];
                let password = PasswordHash { rounds: 1, salt: [0; 16], key: stamp, stamp };
                let admin = self.dice.below(4) == 0;
                define(Edit::CreateUser { name: user, password: Some(password), admin })
            }
            12 | 13 => define(Edit::SetAccess {
                name: user,
                database,
                removed: Access::ALL,
                added: access,
            }),
            14 => define(Edit::DropUser { name: user }),
            _ => {
                let serial = vec![number + 1];
                let certificate = Certificate { serial, name: String::new(), is_revoked: true };
                define(Edit::RecordCertificate(certificate))
            }
        }
    }

    async fn change_rules(&mut self, client: &Client, databases: &[&str], count: u64) {
        for _ in 0..count {
            let change = self.draw_change(databases);
            let told = format!("{change:?}");
            if client.admin().change_metadata(change).await.is_ok() {
                self.story.tell(told);
            }
        }
    }

    /// Makes three snapshots. The later ones may have one database only, or lack a dropped one.
    async fn back_up(&mut self, client: &Client) {
        for database in DATABASES {
            create_database(client, database, 1).await;
        }

        // Most clusters that limit clients begin with a default.
        if self.dice.below(4) > 0 {
            let database = Some(self.pick(&DATABASES));
            let default = Change::Grant { client: OTHERS.into(), database, access: Access::READ };
            self.story.tell(format!("{default:?}"));
            client.admin().change_metadata(default).await.unwrap();
        }

        for (number, changes) in [(1, 14), (2, 5), (3, 5)] {
            self.change_rules(client, &DATABASES, changes).await;
            let is_late = number > 1;
            if is_late && self.dice.below(4) == 0 {
                self.story.tell(format!("drop {}", DATABASES[1]));
                let _ = client.admin().drop_database(DATABASES[1]).await;
            }

            let database = (is_late && self.dice.below(3) == 0).then(|| DATABASES[0].to_owned());
            self.story.tell(format!("snapshot {number} of {database:?}"));
            let options = BackupOptions { database, ..BackupOptions::default() };
            backup(client, self.dir.path(), &options).await.unwrap();
            self.snapshots.push(Rules::of(client).await);
        }
    }

    fn draw_options(&self, target: Target) -> RestoreOptions {
        let snapshot = self.flip().then(|| 1 + self.dice.below(3));

        // The source still has the old names.
        let scope = if target == Target::Source { 2 } else { self.dice.below(3) };
        let database = (scope > 0).then(|| self.pick(&DATABASES));
        let rename = (scope > 1).then(|| "copy".to_owned());

        let with_grants = self.flip();
        let without_logins = self.dice.below(4) == 0;
        let rest = RestoreOptions::default();
        RestoreOptions { snapshot, database, rename, with_grants, without_logins, ..rest }
    }

    /// Those whom the source lets read a database of a snapshot. If the newest snapshot shows that
    /// the database still exists, only that one counts, because it has the revocations.
    fn readers_in_source(&self, snapshot: usize, name: &str) -> BTreeSet<Reader> {
        let database = self.snapshots[snapshot].databases[name];
        let newest = self.snapshots.last().unwrap();
        if newest.databases.contains_key(name) {
            return newest.readers(database);
        }
        self.snapshots[snapshot..].iter().flat_map(|rules| rules.readers(database)).collect()
    }

    /// Runs a drawn restore, checks the property, and drops the restored databases. Returns whether
    /// the restore has succeeded.
    async fn restore(&mut self, client: &Client, target: Target) -> bool {
        let options = self.draw_options(target);
        let RestoreOptions { snapshot, database, rename, with_grants, without_logins, .. } =
            options.clone();
        self.story.tell(format!(
            "restore {database:?} of snapshot {snapshot:?} as {rename:?} into {target:?}, with \
             grants: {with_grants}, without logins: {without_logins}"
        ));

        let mut before = Rules::of(client).await;
        let restore = match Restore::prepare(client, self.dir.path(), options).await {
            Ok(restore) => restore,
            Err(Error::NoSnapshot { .. }) => return false,
            Err(Error::Unlimited(_) | Error::NoLogins) => {
                assert_ne!(target, Target::Source, "the cluster's own data is refused");
                assert_ne!(target, Target::Empty, "a restore after a disaster is refused");
                assert_eq!(format!("{:?}", Rules::of(client).await), format!("{before:?}"));
                return false;
            }
            Err(error) => panic!("{error}"),
        };
        if target == Target::Overtaken {
            create_database(client, "early", 1).await;
            before = Rules::of(client).await;
        }

        let snapshot = restore.snapshot().number as usize - 1;
        let restored = match restore.run().await {
            Ok(restored) => restored.databases,
            Err(Error::Unlimited(_) | Error::NoLogins) if target == Target::Overtaken => {
                let after = Rules::of(client).await;
                assert!(DATABASES.iter().all(|name| !after.databases.contains_key(*name)));
                return false;
            }
            Err(error) => panic!("{error}"),
        };
        let after = Rules::of(client).await;

        for name in &restored {
            let mut allowed = self.readers_in_source(snapshot, database.as_ref().unwrap_or(name));
            allowed.extend(before.granted(FUTURE));
            if without_logins && !before.needs_logins {
                allowed.insert(Reader::LocalProgram);
            }

            // In its own cluster, only an admin can have left somebody to the defaults.
            if target == Target::Source {
                allowed.extend(before.readers(FUTURE));
                if allowed.contains(&Reader::Client("stranger")) {
                    let by_default = clients().filter(|client| before.entry(client).is_none());
                    allowed.extend(by_default.map(Reader::Client));
                }
            }

            let readers = after.readers(after.databases[name]);
            let intruders: Vec<_> = readers.difference(&allowed).collect();
            assert!(intruders.is_empty(), "{intruders:?} can read {name}: {after:?}");
        }
        let newest = self.snapshots.last().unwrap();
        assert!(after.revoked_serials.is_superset(&newest.revoked_serials));

        check_nothing_is_taken(&before, &after);
        for name in &restored {
            client.admin().drop_database(name).await.unwrap();
        }
        true
    }
}

/// Checks that everybody still reads the cluster's own databases, and nobody else does.
fn check_nothing_is_taken(before: &Rules, after: &Rules) {
    for (name, database) in &before.databases {
        assert_eq!(after.readers(*database), before.readers(*database), "{name}");
    }
    assert!(after.granted(FUTURE).is_superset(&before.granted(FUTURE)));
    assert!(after.revoked_serials.is_superset(&before.revoked_serials));
}

/// Returns the targets into which a restore has succeeded.
async fn run_trial(seed: u64) -> BTreeSet<Target> {
    let mut trial = Trial {
        dice: Dice::new(seed),
        story: Story::new(seed),
        dir: TempDir::new().unwrap(),
        snapshots: Vec::new(),
    };
    let mut restored_into = BTreeSet::new();

    let targets =
        [Target::Source, Target::Empty, Target::Prepared, Target::Overtaken, Target::Used];
    for (number, target) in (0..).zip(targets) {
        let mut cluster = Cluster::simulated(1, seed * 10 + number).await;
        let client = cluster.client().await;
        trial.story.tell(format!("a cluster that is {target:?}"));

        let (rounds, own_databases) = match target {
            Target::Source => {
                trial.back_up(&client).await;
                (4, &DATABASES[..])
            }
            Target::Used => {
                create_database(&client, "own", 1).await;
                (12, &["own"][..])
            }
            Target::Prepared => (1, &["own"][..]),
            Target::Empty | Target::Overtaken => (1, &[][..]),
        };
        for _ in 0..rounds {
            if !own_databases.is_empty() {
                let changes = if target == Target::Prepared { 8 } else { 2 };
                trial.change_rules(&client, own_databases, changes).await;
            }
            if trial.restore(&client, target).await {
                restored_into.insert(target);
            }
        }
        cluster.finish().await;
    }
    restored_into
}

#[test]
fn no_kind_of_restore_opens_the_data_or_takes_a_grant_away() {
    let mut restored_into = BTreeSet::new();
    for seed in (14_910..).take(soak(6)) {
        restored_into.extend(simulated(run_trial(seed)));
    }

    // A restore that always refuses would have the property too.
    for target in [Target::Source, Target::Empty, Target::Prepared, Target::Used] {
        assert!(restored_into.contains(&target), "{target:?}");
    }
}
