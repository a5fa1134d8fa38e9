//! The configuration file.

use atoll_peers::config::Config;

const EXAMPLE: &str = include_str!("../../example.toml");

#[test]
fn example_is_valid_and_shows_the_defaults() {
    let work = |config: &Config| {
        let run = &config.run;
        let pace = atoll_bench::LoadPace::Closed(Some(run.sessions()));
        format!("{:?} {}", atoll_bench::RunSettings { pace, ..run.clone() }, config.rounds)
    };
    let defaults = work(&Config::parse("[[peer]]\nkind = 'atoll'").unwrap());
    let example = Config::parse(EXAMPLE).unwrap();
    assert_eq!((example.peers.len(), work(&example)), (4, defaults.clone()));

    // `waitaof` is an alternative to `wait`, so it stays commented out.
    let is_setting = |line: &&str| {
        (line.starts_with("[[") || line.contains(" = ")) && !line.starts_with("waitaof")
    };
    let uncommented: Vec<&str> = EXAMPLE
        .lines()
        .map(|line| line.strip_prefix("# ").filter(is_setting).unwrap_or(line))
        .collect();
    let everything = Config::parse(&uncommented.join("\n")).unwrap();
    assert_eq!((everything.peers.len(), work(&everything)), (5, defaults));
}

#[test]
fn configuration_of_the_script_is_valid() {
    assert_eq!(Config::parse(include_str!("../../../peers.toml")).unwrap().peers.len(), 6);
}

#[test]
fn invalid_setting_is_named_in_the_error() {
    for (text, expected) in [
        ("", "there are no peers to compare"),
        ("[[peer]]\nkind = 'atoll'\n[[peer]]\nkind = 'atoll'", "two peers are called atoll"),
        ("[[peer]]\nkind = 'mongo'", "unknown variant `mongo`, expected one of `atoll`, `cql`"),
        ("[[peer]]\nkind = 'redis'", "missing field `address`"),
        ("[[peer]]\nkind = 'redis'\naddress = 'a:1'\nhost = 'b'", "unknown field `host`"),
        ("[[peer]]\nkind = 'redis'\naddress = 'a:1'\nwait = 1\nwaitaof = 1", "used together"),
        ("[[peer]]\nkind = 'cql'\nnodes = []\nr = 'most'", "invalid consistency level \"most\""),
        ("[work]\nfor = '5 apples'", "for = \"5 apples\""),
        ("[work]\ndist = 'fair'", "dist = \"fair\""),
        ("[work]\nkeys = 'many'", "keys = \"many\""),
        ("[work]\nspeed = 1", "speed = 1: unknown setting"),
        ("[work]\nrounds = 0", "rounds = 0"),
        ("[work]\nconcurrency = 0", "concurrency=0"),
        ("[work]\nkeys = 1\nconcurrency = 2", "1 keys cannot be divided among 2 writers"),
        ("[work]\nvalue = '1024MiB'", "values of 1073741824 bytes"),
        ("[work]\nreads = nan", "read-ratio=NaN"),
        ("[work]\nfor = '0s'", "the duration and the operation count"),
        ("[work]\ndist = 'hotspot:101/1'", "hotspot operations in percent=101"),
    ] {
        let error = Config::parse(text).unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
    }
}
