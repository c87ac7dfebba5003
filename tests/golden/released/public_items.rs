//! Compiles code that uses every released public item of the types, pki and proto crates.
//!
//! A compiler error in `public_items.rs` of the build directory means that a change would break other people's programs.
//! Keep the released item, and add a new one beside it.

#[allow(warnings, clippy::all, clippy::pedantic, reason = "generated, and never called")]
mod release_0_3 {
    include!(concat!(env!("OUT_DIR"), "/public_items.rs"));
}

#[test]
fn the_compiled_program_uses_all_three_crates() {
    let program = include_str!(concat!(env!("OUT_DIR"), "/public_items.rs"));
    for item in [
        "bellwether_types::capability::CLUSTER_VERSION",
        "bellwether_pki::Role::Admin",
        "<bellwether_proto::v1::admin_client::AdminClient<T>>::r#start_vm(",
    ] {
        assert!(program.contains(item), "{item}");
    }
}
