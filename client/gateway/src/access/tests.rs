//! Tests of what callers may do, given the tokens that the cluster has reported.

use std::{fmt::Debug, marker::PhantomData};

use hyper::{
    StatusCode,
    header::{AUTHORIZATION, HOST, HeaderName, HeaderValue},
};
use quorate_client::admin::{Database, DatabaseId, TokenNews, token_hash};
use quorate_protocol::id::{MetaIndex, PolicyId};

use super::*;

const HERE: &str = "127.0.0.1:9";
const ELSEWHERE: &str = "10.0.0.1:9";

fn database(id: u32, name: &str) -> Arc<Database> {
    let default_policy = PolicyId(id);
    let id = DatabaseId(id);
    let name = name.to_owned();
    Arc::new(Database { id, name, default_policy, policies: vec![], measurements: vec![] })
}

/// The token whose secret is its name.
fn token(name: &str, admin: bool, all: Rights, single: &[(u32, Rights)]) -> Token {
    let hash = token_hash(name);
    let name = name.to_owned();
    let mut token = Token { name, hash, at_ns: 0, admin, all, databases: vec![] };
    for (id, rights) in single {
        token.set(DatabaseId(*id), *rights);
    }
    token
}

fn news(index: u64, edition: u64, tokens: Option<Vec<Token>>) -> TokenNews {
    let any = tokens.as_ref().is_none_or(|tokens| !tokens.is_empty());
    TokenNews { index: MetaIndex(index), any, edition, tokens }
}

/// A gateway of a cluster with the databases `mine` (1) and `theirs` (2).
fn access(open: bool, known: Option<Vec<Token>>) -> AccessControl {
    let databases = vec![database(1, "mine"), database(2, "theirs")];
    let map = watch::channel(Arc::new(ClusterMap { databases, ..ClusterMap::default() })).1;
    let known = known.map(|tokens| {
        let mut known = TokenCache::default();
        known.take(news(1, 1, Some(tokens)));
        known
    });
    AccessControl {
        open,
        allowed_hosts: vec!["Gateway.lan".to_owned()],
        trusts_local_proxies: false,
        known: watch::channel(known).1,
        lease: None,
        map,
        passwords: None,
        _token_task: None,
    }
}

fn admit(
    access: &AccessControl,
    from: &str,
    header: Option<(&str, &str)>,
) -> Result<CallerIdentity, HttpRefusal> {
    let mut headers = HeaderMap::new();
    if let Some((name, value)) = header {
        let name = HeaderName::from_bytes(name.as_bytes()).unwrap();
        headers.insert(name, HeaderValue::from_str(value).unwrap());
    }
    access.admit(from.parse().unwrap(), &Method::GET, &headers, &RequestParameters::default())
}

/// Whether a caller with this secret is admitted, and the reason if not.
fn shows(access: &AccessControl, from: &str, secret: &str) -> Result<CallerIdentity, HttpRefusal> {
    admit(access, from, Some((AUTHORIZATION.as_str(), &format!("Token {secret}"))))
}

fn refusal(admitted: Result<CallerIdentity, HttpRefusal>) -> (StatusCode, String) {
    let refusal = admitted.err().unwrap();
    (refusal.status, refusal.text)
}

/// What a caller may do: write to `mine`, `theirs` and a missing database, see them, and create
/// databases.
fn may(caller: &CallerIdentity) -> [bool; 7] {
    let mine = "mine";
    let theirs = "theirs";
    let new = "new";
    [
        caller.may_write(mine).is_ok(),
        caller.may_write(theirs).is_ok(),
        caller.may_write(new).is_ok(),
        caller.may_see(mine),
        caller.may_see(theirs),
        caller.may_see(new),
        caller.may_create().is_ok(),
    ]
}

#[test]
fn metrics_without_a_database_are_forbidden_if_no_database_would_do() {
    let config = GatewayConfig::default();
    for (has, lacks, told) in [
        (Rights::READ, Rights::WRITE, "may not write to any database"),
        (Rights::WRITE, Rights::READ, "may not read any database"),
    ] {
        let all = token("all", false, has, &[]);
        let two = token("two", false, Rights::default(), &[(1, has), (2, has)]);
        let access = access(false, Some(vec![all, two]));

        for secret in ["all", "two"] {
            let caller = shows(&access, HERE, secret).unwrap();
            let refused = |needed| {
                let parameters = RequestParameters::default();
                let headers = HeaderMap::new();
                crate::request::destination::of_metrics(
                    &config,
                    &parameters,
                    &headers,
                    &caller,
                    needed,
                )
                .err()
                .unwrap()
            };

            assert_eq!(refused(has).status, StatusCode::BAD_REQUEST);
            assert_eq!(refused(lacks).status, StatusCode::FORBIDDEN);
            assert!(refused(lacks).text.contains(told));
        }
    }
}

#[test]
fn only_the_gateway_of_dev_takes_a_chain_of_proxies_that_is_all_loopback() {
    let strict = access(false, Some(vec![]));
    let dev = AccessControl { trusts_local_proxies: true, ..access(false, Some(vec![])) };
    for (name, value, is_local) in [
        ("x-forwarded-for", "127.0.0.1, ::1, [::1]:9, ::ffff:127.0.0.1", true),
        ("x-real-ip", "127.0.0.1", true),
        ("forwarded", "proto=http; For=\"[::1]\", for=127.0.0.1", true),
        ("x-forwarded-for", "127.0.0.1, 10.0.0.1", false),
        ("x-forwarded-for", "10.0.0.1, 127.0.0.1", false),
        ("x-forwarded-for", "unknown", false),
        ("x-forwarded-for", "", false),
        ("forwarded", "for=127.0.0.1, by=127.0.0.1", false),
        ("via", "1.1 127.0.0.1", false),
    ] {
        assert_eq!(admit(&dev, HERE, Some((name, value))).is_ok(), is_local, "{name}: {value}");
        assert!(admit(&dev, ELSEWHERE, Some((name, value))).is_err());
        assert!(admit(&strict, HERE, Some((name, value))).is_err());
    }
}

#[test]
fn without_any_token_programs_on_this_machine_are_served_and_no_others() {
    let access = access(false, Some(vec![]));
    for here in [HERE, "[::1]:9", "[::ffff:127.0.0.1]:9"] {
        assert_eq!(may(&admit(&access, here, None).ok().unwrap()), [true; 7], "{here}");
    }
    assert!(shows(&access, HERE, "whatever").is_ok(), "credentials that nobody needs");
    for header in ["forwarded", "x-forwarded-for", "x-real-ip", "via", "origin"] {
        let (status, _) = refusal(admit(&access, HERE, Some((header, "10.0.0.1"))));
        assert_eq!(status, StatusCode::UNAUTHORIZED, "{header}");
    }
    let (status, text) = refusal(shows(&access, ELSEWHERE, "whatever"));
    assert_eq!(status, StatusCode::UNAUTHORIZED);
    assert!(text.contains("quorate token create") && text.contains("--open"), "{text}");
}

#[test]
fn without_any_token_a_get_is_served_only_for_a_host_that_no_stranger_controls() {
    let get = |access: &AccessControl, host| admit(access, HERE, Some(("host", host)));
    let careful = access(false, Some(vec![]));
    let open = access(true, Some(vec![]));
    for own in
        ["localhost", "LocalHost:8086", "127.0.0.1", "127.3.2.1:80", "[::1]:9", "gateway.lan:1"]
    {
        assert!(get(&careful, own).is_ok(), "{own}");
    }
    for foreign in
        ["a.test:8086", "localhost.a.test", "127.0.0.1.a.test", "0.0.0.0", "[::]:9", "a b"]
    {
        let (status, text) = refusal(get(&careful, foreign));
        assert!(status == StatusCode::UNAUTHORIZED && text.contains("allowed_hosts"), "{foreign}");
        assert!(get(&open, foreign).is_ok());
        let headers = HeaderMap::from_iter([(HOST, HeaderValue::from_static(foreign))]);
        let served = [Method::POST, Method::HEAD].map(|method| {
            careful
                .admit(HERE.parse().unwrap(), &method, &headers, &RequestParameters::default())
                .is_ok()
        });
        assert_eq!(served, [true, false]);
    }
}

#[test]
fn metrics_are_for_admins_and_for_readers_of_all_databases() {
    let tokens = vec![
        token("boss", true, Rights::ALL, &[]),
        token("reader", false, Rights::READ, &[]),
        token("writer", false, Rights::WRITE, &[]),
        token("each", false, Rights::NONE, &[(1, Rights::ALL), (2, Rights::ALL)]),
    ];
    let access = access(false, Some(tokens));
    let may = |secret| shows(&access, ELSEWHERE, secret).ok().unwrap().may_monitor().is_ok();
    assert_eq!(["boss", "reader", "writer", "each"].map(may), [true, true, false, false]);
}

#[test]
fn with_the_first_token_everybody_needs_one() {
    let access =
        access(false, Some(vec![token("tel", false, Rights::NONE, &[(1, Rights::WRITE)])]));
    for from in [HERE, ELSEWHERE] {
        let (status, text) = refusal(admit(&access, from, None));
        assert_eq!(status, StatusCode::UNAUTHORIZED);
        assert_eq!(text, "unable to parse authentication credentials");
        let (status, text) = refusal(shows(&access, from, "wrong"));
        assert_eq!((status, &text[..]), (StatusCode::UNAUTHORIZED, "authorization failed"));
        let caller = shows(&access, from, "tel").ok().unwrap();
        assert_eq!(may(&caller), [true, false, false, true, false, false, false]);
    }
}

#[test]
fn a_token_allows_what_it_says_and_no_more() {
    let access = access(
        false,
        Some(vec![
            token("all", false, Rights::WRITE, &[]),
            token("boss", true, Rights::ALL, &[]),
            token("dash", false, Rights::NONE, &[(2, Rights::READ)]),
            token("dropped", false, Rights::NONE, &[]),
        ]),
    );
    let holder = |secret| shows(&access, ELSEWHERE, secret).ok().unwrap();
    assert_eq!(may(&holder("all")), [true, true, true, true, true, true, false]);
    assert_eq!(may(&holder("boss")), [true; 7]);
    assert_eq!(may(&holder("dash")), [false, false, false, false, true, false, false]);
    assert_eq!(may(&holder("dropped")), [false; 7]);
    for refused in [holder("dash").may_write("theirs"), holder("dash").may_create()] {
        let refusal = refused.unwrap_err();
        assert_eq!(refusal.status, StatusCode::FORBIDDEN);
        // Home Assistant looks for these words.
        assert!(refusal.text.contains("authorization failed"), "{refusal}");
        assert!(refusal.text.contains("token"), "{refusal}");
    }
}

#[test]
fn before_the_cluster_has_told_its_tokens_everybody_is_to_come_back() {
    let access = access(false, None);
    for from in [HERE, ELSEWHERE] {
        for admitted in [admit(&access, from, None), shows(&access, from, "tel")] {
            let refusal = admitted.err().unwrap();
            assert_eq!(refusal.status, StatusCode::SERVICE_UNAVAILABLE);
            assert!(refusal.retry_after().is_some());
        }
    }
}

#[test]
fn a_node_that_is_behind_brings_no_revoked_token_back() {
    let tokens = |names: &[&str]| {
        Some(names.iter().map(|name| token(name, false, Rights::ALL, &[])).collect())
    };
    let mut known = TokenCache::default();
    let names = |known: &TokenCache| {
        let mut names: Vec<String> =
            known.tokens.values().map(|token| token.name.clone()).collect();
        names.sort();
        names
    };
    known.take(news(5, 1, tokens(&["a", "b"])));
    known.take(news(7, 2, tokens(&["b"])));
    known.take(news(6, 1, tokens(&["a", "b"])));
    assert_eq!(names(&known), ["b"]);
    // Nothing has changed but the index.
    known.take(news(8, 2, None));
    assert_eq!((names(&known), known.any), (vec!["b".to_owned()], true));
}

#[test]
fn an_open_gateway_asks_nobody_for_anything() {
    for known in [None, Some(vec![token("tel", false, Rights::NONE, &[])])] {
        let access = access(true, known);
        let caller = shows(&access, ELSEWHERE, "wrong").ok().unwrap();
        assert_eq!(may(&caller), [true; 7]);
    }
}

/// `Printable::<T>::IS` is the inherent constant if `T` can be printed, and that of the trait if
/// not.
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
fn what_may_have_a_secret_cannot_be_printed_and_no_answer_has_one() {
    let printable = [
        Printable::<Token>::IS,
        Printable::<RequestParameters>::IS,
        Printable::<crate::request::AdmittedRequest>::IS,
    ];
    assert_eq!(printable, [true, false, false]);
    let access = access(false, Some(vec![token("tel", false, Rights::NONE, &[])]));
    let wrong = ["s3cret-0", "user:s3cret-1"];
    let mut refused: Vec<String> =
        wrong.iter().map(|secret| refusal(shows(&access, HERE, secret)).1).collect();
    let url = RequestParameters::read("u=s3cret-2&p=s3cret-3");
    refused.push(
        refusal(access.admit(HERE.parse().unwrap(), &Method::GET, &HeaderMap::new(), &url)).1,
    );
    assert!(refused.iter().all(|text| !text.contains("s3cret")), "{refused:?}");
}

/// Whether a request without a token may query. `head` has the method, the host, and further
/// headers.
fn may_query(access: &AccessControl, head: &str) -> bool {
    let mut lines = head.split(" | ");
    let (method, host) = lines.next().unwrap().split_once(' ').unwrap();
    let headers = lines.map(|line| line.split_once(": ").unwrap()).chain([("host", host)]);
    let headers = headers.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
    let peer = HERE.parse().unwrap();
    let method = method.parse().unwrap();
    let admitted = access.admit(peer, &method, &headers.collect(), &RequestParameters::default());
    admitted.and_then(|caller| caller.may_read("mine")).is_ok()
}

#[test]
fn without_a_token_a_browser_queries_only_from_the_own_origin() {
    let own = [
        "GET localhost:1 | sec-fetch-site: none",
        "GET localhost:1 | sec-fetch-site: same-origin | referer: http://localhost:1/?q=x",
        "POST [::1]:1 | sec-fetch-site: same-origin | origin: https://[::1]:1",
        "GET gateway.lan | accept-language: en",
        "POST gateway.lan | origin: http://gateway.lan",
    ];
    let foreign = [
        "GET localhost:1 | sec-fetch-site: cross-site",
        "GET localhost:1 | sec-fetch-site: same-site",
        "POST localhost:1 | origin: http://localhost:2",
        "POST localhost:1 | origin: null",
        "GET gateway.lan | accept-language: en | referer: http://a.test/gateway.lan",
        // These pages have made their own name resolve to the gateway.
        "POST a.test | origin: http://a.test",
        "GET a.test | user-agent: Mozilla/5.0",
        "GET a.test | user-agent: Grafana/11 | accept-language:  | connection: keep-alive",
    ];
    for open in [false, true] {
        let access = access(open, Some(vec![]));
        for head in &own {
            assert!(may_query(&access, head), "{open} {head}");
        }
        for head in &foreign {
            assert!(!may_query(&access, head), "{open} {head}");
        }
    }
}

#[test]
fn programs_query_an_open_gateway_under_any_name() {
    for head in [
        "GET influxdb:8086 | user-agent: Grafana/11.2.0 | accept-encoding: gzip",
        "GET influxdb:8086 | user-agent: Grafana/9.5 | accept-language: en | sec-fetch-site: same-origin",
        "GET influxdb:8086 | user-agent: python-requests/2.32 | connection: keep-alive",
        "GET influxdb:8086 | user-agent: node | accept-language: * | sec-fetch-mode: cors",
        "POST influxdb:8086 | user-agent: Mozilla/5.0 PowerShell/7.4",
    ] {
        assert!(may_query(&access(true, None), head), "{head}");
    }
}
