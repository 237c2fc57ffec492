//! The recipes in the manual's page on the additions to InfluxQL give the results that the page
//! shows.
//!
//! Invariant: the points, the statements and the results all come from the page.

use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    limit::simulated,
    ql::{put, ql},
};

const PAGE: &str = include_str!("../../docs/reference/influxql-additions.md");
/// The range for which the page writes `$timeFilter`.
const RANGE: &str = "time >= '2024-01-08T06:00:00Z' AND time < '2024-01-08T09:00:00Z'";

/// The content of each block in a language, and the text behind it.
fn blocks(language: &str) -> Vec<(&'static str, &'static str)> {
    let opening = format!("```{language}\n");
    PAGE.split(&opening).skip(1).map(|rest| rest.split_once("```\n").unwrap()).collect()
}

/// The cells of the table with which a text begins, if that has a column of times.
fn table(text: &str) -> Option<Vec<Vec<String>>> {
    let lines = text.trim_start().lines().take_while(|line| line.starts_with('|'));
    let cells = |line: &str| -> Vec<String> {
        line.trim_matches('|').split('|').map(|cell| cell.trim().to_owned()).collect()
    };

    let rows: Vec<_> = lines.map(cells).collect();
    rows.first()?.iter().any(|name| name == "time").then(|| rows[2..].to_vec())
}

/// A cell of an answer as the page writes it.
fn shown(cell: &str) -> String {
    match cell.parse::<f64>() {
        Ok(seconds) if seconds > 1e9 => {
            let minutes = seconds as u64 / 60;
            format!("{:02}:{:02}", minutes / 60 % 24, minutes % 60)
        }
        Ok(number) => number.to_string(),
        Err(_) if cell == "-" => "null".to_owned(),
        Err(_) => cell.to_owned(),
    }
}

#[test]
fn the_recipes_of_the_manual_give_their_results() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(Plan::of(1), 1).await;
        let client = cluster.client().await;
        ql(&client, "CREATE DATABASE metrics WITH SHARD DURATION 52w NAME a").await;
        put(&client, "a", blocks("text")[0].0).await.unwrap();

        let mut checked = 0;
        for (statement, behind) in blocks("sql") {
            let answer = ql(&client, &statement.replace("$timeFilter", RANGE)).await;
            if let Some(expected) = table(behind) {
                let rows: Vec<Vec<_>> =
                    answer.lines().map(|row| row.split(' ').map(shown).collect()).collect();
                assert_eq!(rows, expected, "{statement}");
                checked += 1;
            }
        }
        assert!(checked >= 14, "{checked} recipes");
        cluster.finish().await;
    });
}

#[test]
fn the_total_cost_finds_an_old_price_and_follows_a_choice_of_rooms() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(Plan::of(1), 1).await;
        let client = cluster.client().await;
        ql(&client, "CREATE DATABASE metrics WITH SHARD DURATION 52w NAME a").await;
        let meters = blocks("text")[0].0.lines().filter(|line| line.starts_with("meter"));
        put(&client, "a", &meters.collect::<Vec<_>>().join("\n")).await.unwrap();
        put(&client, "a", "price eur=2 1600000000").await.unwrap();

        let mut recipes = blocks("sql").into_iter().map(|(statement, _)| statement);
        let total = recipes.find(|statement| statement.starts_with("SELECT sum(cost)")).unwrap();
        for rooms in ["room =~ /^(attic|hall)$/", "room != 'cellar'"] {
            let chosen =
                total.replace("$timeFilter GROUP BY room", &format!("{RANGE} AND {rooms}"));
            assert_eq!(ql(&client, &chosen).await, "1704693600 42.0", "{chosen}");
        }
        cluster.finish().await;
    });
}
