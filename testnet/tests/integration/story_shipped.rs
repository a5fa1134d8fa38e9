//! Tests of `testnet/src/story/shipped.rs`.

use atoll_testnet::story::{Length, SHIPPED, Story, TOUR, shipped};

/// Each makes sense in both lengths, proves something in both, and says what it is about; the tour tells stories that are
/// there.
#[test]
fn all_make_sense() {
    for (name, file) in SHIPPED {
        let story = Story::parse(name, file).unwrap_or_else(|mistake| panic!("{name}: {mistake}"));
        assert!(!story.about.is_empty(), "{name}");
        for length in [Length::Long, Length::Short] {
            let proves = story.steps(length).filter(|step| step.shows.is_some()).count();
            assert!(proves >= 2, "{name} proves {proves}");
        }
    }
    assert!(TOUR.iter().all(|name| shipped(name).is_some()));
}
