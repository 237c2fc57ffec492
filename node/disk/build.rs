//! Stops a build for Windows with one sentence, in the place of hundreds of compiler errors.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_CFG_WINDOWS").is_some() {
        println!(
            "cargo::error=Only Quorate's client library builds for Windows, so build the node and \
             the command in WSL, or run the container (docs/start/platforms.md)."
        );
    }
}
