//! The client's committed stubs match the contract.

#[test]
fn stubs_are_current() {
    for file in ["claimlock.v1.rs", "claimlock_descriptor.bin"] {
        let read = |directory| std::fs::read(format!("{directory}/{file}")).unwrap();
        let committed = read(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/clients/rust/src/generated"
        ));
        let generated = read(concat!(env!("OUT_DIR"), "/client"));
        assert!(
            committed == generated,
            "{file} is stale; run `make generate`"
        );
    }
}
