//! No value of a setting or an option panics, and `Duration::MAX` means no limit.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, TryStreamExt};
use quorate_client::{
    Client, Query, WriteOptions,
    admin::PolicyOptions,
    config::ClientConfig,
    read::{Grid, ReadOptions, Row},
    spool::Spool,
    subscribe::SubscribeOptions,
    write::{LineOptions, line::Precision},
    writer::WriterConfig,
};
use quorate_influxql::{Engine, InfluxQl, Limits};
use quorate_protocol::id::NodeId;
use quorate_segment::{disk::MemoryDisk, executor::Executor};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::simulated,
    load::{batch_of, sample},
    observe::create_database,
};

/// The settings of a client that have a number, all with these values.
fn config(time: Duration, size: usize) -> ClientConfig {
    let write = WriteOptions::default().timeout(time).retry_for(time);
    ClientConfig::default()
        .budget_bytes(size.max(1))
        .node_budget_bytes(size)
        .max_part_rows(size)
        .max_clock_skew(time)
        .connect_timeout(time)
        .settle(time)
        .abandon_after(time)
        .close_timeout(time)
        .query_bytes(size)
        .read_ahead_bytes(size)
        .meta_timeout(time)
        .write(write.hint_copies(size).history_bytes(size))
}

/// Makes each kind of call with these values, and returns whether each has succeeded.
async fn calls(client: &Client, time: Duration, size: usize) -> Vec<bool> {
    let admin = client.admin();
    let node = NodeId(1);
    let mut done = vec![client.connected(time).await.is_ok()];
    let options = SubscribeOptions::default().buffer_bytes(size).remembered(size).pending(size);
    let options = options.patience(time).start_timeout(time).silence(time);
    let subscription = client.subscribe_with("db", None, options).await;

    let written =
        client.write("db", &batch_of(&[sample(0, 0), sample(1, 0)]), client.options()).await;
    done.push(written.is_ok());
    if let Ok(receipt) = written {
        done.push(client.converged(&receipt, time).await.is_ok());
    }
    let writer = client.writer_config().linger(time).backoff(time).budget_bytes(size);
    let writer = writer.max_rows(size).in_flight(size).attempts(size as u32);
    let spool = Spool::at("/spool").files(Arc::new(MemoryDisk::new()), Executor::Inline);
    let spool = spool.max_bytes(size as u64).patience(time).close_timeout(time);
    let spooled = client.spooled_writer("db", spool.writer(writer.clone()));
    done.push(spooled.is_ok());
    for writer in spooled.into_iter().chain([client.writer("db", writer)]) {
        // The longest linger time ends only with a flush.
        let written = async {
            let pending = writer.push(&sample(2, 0)).await?;
            writer.flush().await;
            pending.await
        };
        done.push(written.await.is_ok() && writer.waiting_bytes() < 1 << 20);
        writer.close().await;
    }
    done.push(client.settle(time).await);
    done.push(subscription.is_ok());
    if let Ok(subscription) = subscription {
        done.push(subscription.catch_up(time).await.is_ok());
    }

    let limited = Query::builder("db").limit(size.max(1)).limit_per_series(size.max(1));
    let newest = limited.clone().newest_first().build().unwrap();
    let rows = async { client.query(newest).await?.try_collect::<Vec<_>>().await };
    done.push(rows.await.is_ok());
    done.push(client.aggregate_every(Query::all("db"), time).await.is_ok());

    let grid = Grid::new(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX), 0);
    for options in [ReadOptions::default(), ReadOptions::within(size)] {
        for query in [Query::all("db"), limited.clone().build().unwrap()] {
            let rows = async {
                client
                    .query_with(query.clone(), options.clone())
                    .await?
                    .try_collect::<Vec<_>>()
                    .await
            };
            done.push(rows.await.is_ok());
            let windows = client.aggregate_with(query, grid.clone(), options.clone()).await;
            done.push(windows.is_ok());
            if let Ok(windows) = windows {
                done.push(windows.all(async |series| series.is_ok()).await);
            }
        }
    }
    let most = size as u64;
    let limits = Limits {
        max_windows: most,
        max_series: most,
        max_rows: most,
        memory_bytes: most,
        total_memory_bytes: most,
        timeout_ms: most,
        max_running: most,
        max_waiting: most,
    };
    let engine = Engine::new(client.clone(), limits);
    let text = "SELECT * FROM cpu WHERE time > now() - $age; SELECT count(*) FROM cpu GROUP BY *";
    done.push(engine.influxql("db", text).bind("age", time).fetch_all::<Row>().await.is_ok());

    done.extend([
        client.current_map(time).await.is_ok(),
        admin.cluster_status(time).await.is_ok(),
        admin.node_status(node, time).await.is_ok(),
        admin.tokens(time).await.is_ok(),
        admin.moves(time).await.is_ok(),
        admin.export_metadata(time).await.is_ok(),
        admin.failing_directions(&[node], time).await.is_empty(),
        admin.create_database_with("new", &PolicyOptions::default().retention(time)).await.is_ok(),
    ]);
    // These may be refused.
    let _ = (admin.transfer_hints(node, time).await, admin.recovery_status(time).await);
    for default_time in [i64::MIN, i64::MAX] {
        let options = LineOptions::from(client.options()).precision(Precision::Seconds);
        let _ = client.write_lines("new", "m v=1", &options.default_time(default_time)).await;
    }
    done
}

#[test]
fn the_largest_values_mean_no_limit() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 6_611).await;
        let client = cluster.client_with(config(Duration::MAX, usize::MAX)).await;
        create_database(&client, "db", 3).await;
        let done = calls(&client, Duration::MAX, usize::MAX).await;
        assert!(!done.contains(&false), "{done:?}");

        // A backoff without an end leaves no time for a second attempt.
        let usual = cluster.client().await;
        cluster.stop(NodeId(2)).await;
        let all = WriterConfig::default().consistency(quorate_client::Level::All);
        assert!(usual.writer("db", all.backoff(Duration::MAX)).write(&sample(3, 0)).await.is_err());
        assert!(client.close().await);
        cluster.finish().await;
    });
}

#[test]
fn the_smallest_values_fail_calls_at_worst() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 6_612).await;
        create_database(&cluster.client().await, "db", 3).await;
        let builder = Client::builder().seeds(cluster.seeds()).config(config(Duration::ZERO, 0));
        let builder = builder.credentials(cluster.client_credentials("app"));
        let client = builder.env(cluster.client_env()).connect_lazy().unwrap();
        let _ = client.connected(Duration::from_secs(5)).await;
        calls(&client, Duration::ZERO, 0).await;
        client.close().await;
        cluster.finish().await;
    });
}
