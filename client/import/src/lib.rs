//! Copies the databases of a running InfluxDB 1.x into a Quorate cluster.
