//! Users with passwords, at a gateway that asks for credentials.
//!
//! Invariant: no password may appear in an answer or in a log.

use quorate_tests::harness::limit::real;

use super::{
    http::{Answer, Request, ask},
    process::{GatewayProcess, create_database, start_cluster},
    queries::query,
};

const ADMIN: &str = "&u=boss&p=hunter2-a";
const SENDER: &str = "&u=tel&p=hunter2-b";

#[test]
fn a_user_has_the_rights_of_its_grants() {
    real(async {
        let cluster = start_cluster(1).await;
        create_database(&cluster, "other").await;
        let gateway = GatewayProcess::start(&cluster, &[]).await;
        let open = GatewayProcess::start(&cluster, &["--open"]).await;
        let send = async |request: Request| -> Answer {
            let answer = ask(gateway.addr(), &request).await.unwrap();
            assert!(!answer.text().contains("hunter2"), "{}", answer.text());
            answer
        };
        let run = async |text: &str, login: &str| send(query("POST", text, login)).await.text();
        let line = |database: &str, login: &str| {
            Request::new(&format!("POST /write?db={database}{login}")).body("m v=1")
        };
        let write = async |database: &str, login: &str| send(line(database, login)).await.status;

        assert!(
            run("CREATE USER tel WITH PASSWORD 'hunter2-b'", "")
                .await
                .contains("create admin user first")
        );
        assert_eq!(write("metrics", "").await, 204);
        run("CREATE USER boss WITH PASSWORD 'hunter2-a' WITH ALL PRIVILEGES", "").await;
        assert_eq!(write("metrics", "").await, 401);
        let create = "CREATE USER tel WITH PASSWORD 'hunter2-b'";
        let twice = run(&format!("{create}; {create}; GRANT WRITE ON metrics TO tel"), ADMIN).await;
        assert!(!twice.contains("error"), "{twice}");
        assert!(
            run("CREATE USER tel WITH PASSWORD 'hunter2-c'", ADMIN)
                .await
                .contains("user already exists")
        );
        for wrong in [
            "CREATE USER x WITH PASSWORD hunter2",
            "SET PASSWORD FOR x 'hunter2'",
            "SET PASSWORD FOR x = 'hunter2\\q'",
        ] {
            assert!(run(wrong, ADMIN).await.contains("error parsing query"));
        }
        assert!(run("SHOW USERS", ADMIN).await.contains(r#"[["boss",true],["tel",false]]"#));
        assert!(run("SHOW GRANTS FOR tel", ADMIN).await.contains(r#"[["metrics","WRITE"]]"#));

        assert_eq!([write("metrics", SENDER).await, write("other", SENDER).await], [204, 403]);
        let basic = line("metrics", "").header("Authorization", "Basic dGVsOmh1bnRlcjItYg==");
        assert_eq!(send(basic).await.status, 204);
        for text in [
            "SELECT v FROM m",
            "GRANT ALL TO tel",
            "SHOW SUBSCRIPTIONS",
            "CREATE CONTINUOUS QUERY c ON metrics BEGIN SELECT sum(v) INTO n FROM m GROUP BY time(1m) END",
        ] {
            assert_eq!(send(query("POST", text, SENDER)).await.status, 403, "{text}");
        }
        run("GRANT ALL ON metrics TO tel; REVOKE WRITE ON metrics FROM tel", ADMIN).await;
        assert!(run("SELECT v FROM m", SENDER).await.contains("values"));
        assert_eq!(write("metrics", SENDER).await, 403);
        run("SET PASSWORD FOR tel = 'hunter2-d'; GRANT WRITE ON metrics TO tel", ADMIN).await;
        assert_eq!(
            [write("metrics", SENDER).await, write("metrics", "&u=tel&p=hunter2-d").await],
            [401, 204]
        );

        run("DROP USER tel", ADMIN).await;
        assert_eq!(write("metrics", "&u=tel&p=hunter2-d").await, 401);

        assert_eq!(
            ask(open.addr(), &line("metrics", "&u=boss&p=wrong")).await.unwrap().status,
            204
        );
        assert!(!(gateway.log() + &cluster.log(cluster.ids()[0])).contains("hunter2"));
    });
}
