//! An application that logs through the crate `log`. It needs a process of its own, because a
//! subscriber of `tracing` anywhere in the process turns that log off.
//!
//! `logger CONNECT CERTS SPOOL` makes successful calls of each kind on the database `db`, and then
//! has a spooled point refused. It prints each line of the level info or above, with its level.

use quorate_client::{Client, Point, Query, blocking, spool::Spool};
use quorate_influxql::InfluxQl;
use quorate_tests::harness::{
    load::{EPOCH, batch_of, sample},
    observe::TIME_LIMIT,
};

struct Printer;

impl log::Log for Printer {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        println!("{} {}", record.level(), record.args());
    }

    fn flush(&self) {}
}

pub fn run(args: &[String]) {
    let [connect, certs, spool] = args else { panic!("CONNECT CERTS SPOOL, not {args:?}") };
    log::set_logger(&Printer).unwrap();
    log::set_max_level(log::LevelFilter::Info);

    let builder = Client::builder().seed(connect).certificates(certs).connect_timeout(TIME_LIMIT);
    let client = blocking::Client::connect(builder).unwrap();
    client.write("db", &batch_of(&[sample(0, 0)]), client.options()).unwrap();
    client.write_lines("db", format!("m v=0.5 {EPOCH}"), &client.options().into()).unwrap();

    let spool = Spool::at(spool).patience(TIME_LIMIT).close_timeout(TIME_LIMIT);
    let writer = client.spooled_writer("db", spool).unwrap();
    writer.write(&sample(0, 1)).unwrap();

    assert_eq!(client.query(Query::all("db")).unwrap().flatten().count(), 3);
    client.influxql("db", "SELECT * FROM m").execute().unwrap();

    writer.write(&Point::builder("m").field("v", "text").at(EPOCH).unwrap()).unwrap_err();
    client.close();
}
