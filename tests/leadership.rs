//! A node leads only while a majority confirms it.
