#![no_main]

quorate_fuzz::fuzz!(import);
