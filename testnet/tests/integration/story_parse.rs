//! Tests of `testnet/src/story/parse.rs`.

use std::time::Duration;

use atoll_testnet::story::{Deed, Length, Place, Step, Story};

fn refused(source: &str) -> String {
    Story::parse("x", source).expect_err(source).to_string()
}

fn step(step: &str) -> String {
    refused(&format!("title = 't'\n[[step]]\n{step}\n"))
}

/// A whole story: steps in order, values by length, defaults.
#[test]
fn a_story() {
    let source = r#"
            title = "t"
            about = "a"
            [testnet]
            nodes = 3
            [values]
            load = { long = "20s", short = "2s" }
            key = "cart"
            [[step]]
            say = "Who owns $key?"
            run = "atoll ring lookup $key -o json"
            take = { first = "owners.0" }
            [[step]]
            load = "atoll bench run --for $load"
            as = "clients"
            [[step]]
            only = "long"
            run = "atoll testnet kill $first"
            within = "20s"
            expect = { exit = [0, 5], says = "killed", json = {} }
            shows = "$first is dead"
            [[step]]
            end = "clients"
        "#;
    let story = Story::parse("x", source).unwrap();
    assert_eq!((story.stage.nodes, story.stage.replicas), (3, 3));
    assert_eq!(story.steps(Length::Long).count(), 4);
    assert_eq!(story.steps(Length::Short).count(), 3);
    assert_eq!(story.values(Length::Long).fill("$load $key"), Ok("20s cart".into()));
    assert_eq!(story.values(Length::Short).fill("$load"), Ok("2s".into()));
    let steps: Vec<&Step> = story.steps(Length::Long).collect();
    assert_eq!(steps[2].expect.exit, [0, 5]);
    assert_eq!(steps[2].within, Some(Duration::from_secs(20)));
    assert_eq!(steps[3].expect.exit, [130]);
    let Some(Deed::Run(line)) = &steps[0].deed else { panic!("{:?}", steps[0]) };
    assert!(line.asks_for_json());
    assert_eq!(line.words[1].place.line, 11);
}

/// What cannot be is refused where it stands, with what would be right.
#[test]
fn mistakes_have_a_place() {
    for (refused, place, words) in [
        (step("rnu = 'atoll get x'"), "line 3, column 1", "`rnu`, expected one of `say`, `run`"),
        (step("run = 'atoll get $key'"), "line 3, column 18", "nothing is called $key"),
        (step("run = 'rm -rf'"), "line 3, column 8", "begins with `atoll`"),
        (step("run = 'atoll a'\nend = 'x'"), "line 4, column 7", "one step does one thing"),
        (step("end = 'x'"), "line 3, column 7", "no load called x"),
        (step("load = 'atoll bench run'"), "line 3, column 8", "as = "),
        (step("run = 'atoll a'\nas = 'b'"), "line 4, column 6", "only a `load` has a name"),
        (step("run = 'atoll a'\nwithin = 'soon'"), "line 4, column 10", "such as 20s"),
        (step("run = 'atoll a'\ntake = { b = 'c' }"), "line 2, column 1", "-o json"),
        (step("run = 'atoll a -o json'\ntake = { B = 'c' }"), "line 4, column 10", "is no name"),
        (step("say = 'x'\nwithin = '1s'"), "line 2, column 1", "nothing is done here"),
        (
            step("run = 'atoll a -o json'\nexpect = { json = { a = { about = 2 } } }"),
            "line 4, column 25",
            "at_least",
        ),
        (step("run = 'atoll a'\nexpect = { exti = 0 }"), "line 4, column 12", "`exti`"),
        (step("run = 'atoll a'\nshows = '$b'"), "line 4, column 10", "nothing is called $b"),
        (step("run = "), "line 3, column 7", ""),
        (refused("title = 't'\nstep = []"), "line 1, column 1", "a story has steps"),
        (refused("[[step]]\nsay = 'x'"), "line 1, column 1", "`title`"),
        (
            refused("title = 't'\n[values]\na = [1]\n[[step]]\nsay = 'x'"),
            "line 3, column 5",
            "long = …, short = …",
        ),
    ] {
        assert!(refused.starts_with(place), "{refused}");
        assert!(refused.contains(words), "{refused}");
    }
}

/// A name is known from the step on in which it is taken, and to that step's last words.
#[test]
fn names_in_the_order_of_time() {
    let story = |last: &str| {
        let take = "run = 'atoll a -o json'\ntake = { b = 'c' }\nlook = '$b'";
        Story::parse("x", &format!("title = 't'\n[[step]]\n{take}\n[[step]]\nsay = '{last}'"))
    };
    assert!(story("$b").is_ok());
    assert!(story("$c").unwrap_err().what.ends_with("known are: $b"));

    let long = "[[step]]\nonly = 'long'\nrun = 'atoll a -o json'\ntake = { b = 'c' }\n";
    let both = format!("title = 't'\n{long}[[step]]\nsay = 'so $b'");
    let mistake = Story::parse("x", &both).unwrap_err();
    assert_eq!(mistake.place, Place { line: 7, column: 11 }, "{mistake}");
}
