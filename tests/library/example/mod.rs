//! Compiles and runs the example of the crate's documentation, which includes the same file.

mod list_mirrors;

#[test]
fn the_example_of_the_documentation_lists_its_mirror() {
    assert_eq!(list_mirrors::mirrored_topics().unwrap(), ["orders/events: east -> west"]);
}
