//! `atoll bucket`: create, list, show, alter and drop buckets.
//!
//! Nobody votes on a bucket: whichever node is asked makes the change alone and tells all others it can reach. So each
//! command says on how many nodes its outcome is known; the rest hear of it as soon as they are reached.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use atoll_client::{
    BucketChanged, BucketId, Client, Level, NodeId, Options, Repair,
    bucket::{Alteration, Creation, Definition, Entry, Kind, Properties, Property, Unresolved},
};
use atoll_output::buckets::{self, Document, document, short};
use atoll_wire::{Grant, Granted};
use clap::{Args, Subcommand, builder::PossibleValuesParser, builder::TypedValueParser};

use crate::{
    change::confirm,
    exit::{Failed, Result},
    failure::unanswered,
    get::repairs,
    output::{self, Format, cells, object},
    remains::Deleted,
    request::connect,
};

/// How long a node may take.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// The commands.
#[derive(Subcommand)]
pub enum BucketCommand {
    /// Make a bucket. Kind and N are fixed for ever; what requests find there can be altered
    #[command(after_help = "\
Examples:
  atoll bucket create carts --kind register
  atoll bucket create clicks --kind counter --n 2
  atoll bucket create sessions --kind lww --ttl 1h -w one      values that go after an hour
  atoll bucket create orders --kind map -w all --strict        every write waits for all owners
  atoll put cart:7 'two apples' --bucket carts

A bucket that is there just as wanted is no mistake. Exits 8 if the name stands for something else.")]
    Create(CreateArgs),
    /// List the buckets, or show one in detail
    #[command(after_help = "\
Examples:
  atoll bucket list
  atoll bucket list --all              those that were dropped, too
  atoll bucket list carts              its properties, and which nodes know it
  atoll bucket list carts@5f0c21aa     one of several with that name

Two that were created under one name by nodes that could not see each other are both there: the smaller id
has the name, the other is reached as NAME@ID.")]
    List {
        /// The bucket to show in detail: its name, or NAME@ID
        #[arg(conflicts_with = "all")]
        name: Option<String>,

        /// Show dropped ones too: every node remembers them for ever
        #[arg(long)]
        all: bool,
    },
    /// Change what requests find in a bucket
    #[command(after_help = "\
Examples:
  atoll bucket alter carts -w all --timeout 2s
  atoll bucket alter carts --unset w --unset timeout      as everywhere again
  atoll bucket alter default --repair blocking

Kind and N cannot be altered: data is stored under them. Create another bucket and copy what you need.")]
    Alter(AlterArgs),
    /// Drop a bucket with all its data, for ever
    #[command(after_help = "\
Examples:
  atoll bucket drop carts
  atoll bucket drop carts@5f0c21aa --yes

Its data goes from every node, also from those that hear of it later. Creating the name again makes a new and
empty bucket.")]
    Drop {
        /// The name, or NAME@ID
        name: String,

        /// Drop without asking
        #[arg(short, long)]
        yes: bool,
    },
}

/// What to create.
#[derive(Args)]
pub struct CreateArgs {
    /// The name: 1 to 128 bytes, without control characters and `@`
    name: String,

    /// What its values are: register, lww, counter, set, flag, max, map, or strong: one value for everybody
    #[arg(long)]
    kind: Kind,

    /// Copies: so many owners hold each key [default: the cluster's replicas]
    #[arg(short, long)]
    n: Option<u8>,

    #[command(flatten)]
    properties: PropertyFlags,
}

/// What to alter.
#[derive(Args)]
pub struct AlterArgs {
    /// The name, or NAME@ID
    name: String,

    /// Cannot be altered; says why
    #[arg(long, hide = true)]
    kind: Option<Kind>,

    /// Cannot be altered; says why
    #[arg(short, long, hide = true)]
    n: Option<u8>,

    /// Say no longer; may be given several times
    #[arg(long, value_name = "PROPERTY", value_parser = property_names())]
    unset: Vec<Property>,

    #[command(flatten)]
    properties: PropertyFlags,
}

/// What requests find in a bucket that leave it out.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "What requests find there")]
pub struct PropertyFlags {
    /// Answers a read needs: a number, one, two, three, quorum or all
    #[arg(short, value_name = "LEVEL")]
    r: Option<Level>,

    /// Acknowledgements a write needs
    #[arg(short, value_name = "LEVEL")]
    w: Option<Level>,

    /// Of the answers, how many must come from owners
    #[arg(long, value_name = "LEVEL")]
    pr: Option<Level>,

    /// Of the acknowledgements, how many must come from owners
    #[arg(long, value_name = "LEVEL")]
    pw: Option<Level>,

    /// Of the acknowledgements, how many must be on stable storage
    #[arg(long, value_name = "LEVEL")]
    dw: Option<Level>,

    /// Fallbacks may stand in for owners
    #[arg(long, overrides_with = "strict")]
    sloppy: bool,

    /// Only owners count
    #[arg(long)]
    strict: bool,

    /// What happens to owners that are behind a read: async, blocking or none
    #[arg(long, value_name = "MODE", value_parser = repairs())]
    repair: Option<Repair>,

    /// For a whole request
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,

    /// After which a value is shown no more, for register and lww; up to 100 years
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    ttl: Option<Duration>,

    /// Most bytes of one value, up to 1048576
    #[arg(long, value_name = "BYTES")]
    value_bytes_max: Option<u32>,

    /// Most elements of a set or fields of a map, up to 1000
    #[arg(long, value_name = "COUNT")]
    elements_max: Option<u16>,
}

impl PropertyFlags {
    fn properties(&self) -> Properties {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let timeout_ms = self.timeout.map(|time| u32::try_from(ms(time)).unwrap_or(u32::MAX));
        Properties {
            r: self.r,
            w: self.w,
            pr: self.pr,
            pw: self.pw,
            dw: self.dw,
            sloppy: (self.sloppy || self.strict).then_some(self.sloppy),
            repair: self.repair,
            timeout_ms,
            ttl_ms: self.ttl.map(ms),
            value_bytes_max: self.value_bytes_max,
            elements_max: self.elements_max,
        }
    }
}

/// Properties, by their names.
fn property_names() -> impl TypedValueParser<Value = Property> {
    PossibleValuesParser::new(Property::ALL.map(Property::word)).map(|word| {
        let property = Property::ALL.into_iter().find(|property| property.word() == word);
        property.expect("the parser lets no other word through")
    })
}

/// Runs the command.
pub async fn run(command: BucketCommand, cluster: Option<&str>, format: Format) -> Result<()> {
    if let BucketCommand::Alter(args) = &command {
        args.check()?;
    }
    let client = connect(cluster).await?;
    let done = match command {
        BucketCommand::Create(args) => create(&client, args, format).await,
        BucketCommand::List { name: None, all } => list(&client, all, format).await,
        BucketCommand::List { name: Some(name), .. } => show(&client, &name, format).await,
        BucketCommand::Alter(args) => alter(&client, &args, format).await,
        BucketCommand::Drop { name, yes } => drop_it(&client, &name, yes, format).await,
    };
    client.close().await;
    done
}

fn options() -> Options {
    Options { timeout: Some(ANSWER_LIMIT), ..Options::default() }
}

async fn create(client: &Client, args: CreateArgs, format: Format) -> Result<()> {
    let properties = args.properties.properties();
    let CreateArgs { name, kind, n, .. } = args;
    let wanted = Creation { name: name.clone(), kind, n, properties };
    let changed = client.create_bucket(wanted, &options()).await.map_err(unanswered)?;
    let deed = if changed.changed { "created" } else { "was there already" };
    report(client, deed, &name, &changed, format);
    Ok(())
}

impl AlterArgs {
    /// What can be refused without a cluster.
    fn check(&self) -> Result<()> {
        let fixed = |what: &str| {
            let name = &self.name;
            let what = format!(
                "the {what} of a bucket is fixed when it is created: its data is stored under it"
            );
            Failed::refused(what)
                .hint(format!("create another bucket and copy what you need from `{name}`"))
        };
        if self.kind.is_some() {
            return Err(fixed("kind"));
        }
        if self.n.is_some() {
            return Err(fixed("N"));
        }
        if self.unset.is_empty() && self.properties.properties() == Properties::default() {
            let what = "nothing to alter";
            return Err(Failed::refused(what).hint("atoll bucket alter --help"));
        }
        Ok(())
    }
}

async fn alter(client: &Client, args: &AlterArgs, format: Format) -> Result<()> {
    let (id, _) = find(client, &args.name).await?;
    let alteration = Alteration { set: args.properties.properties(), unset: args.unset.clone() };
    let changed = client.alter_bucket(id, alteration, &options()).await.map_err(unanswered)?;
    let deed = if changed.changed { "altered" } else { "was like this already" };
    report(client, deed, &args.name, &changed, format);
    Ok(())
}

async fn drop_it(client: &Client, name: &str, yes: bool, format: Format) -> Result<()> {
    let (id, entry) = find(client, name).await?;
    if !yes {
        let Definition { kind, n, .. } = &entry.definition;
        confirm(&format!("Drop `{name}` ({kind}, N={n}, {}) with all its data?", short(id)))?;
    }
    let changed = client.drop_bucket(id, &options()).await.map_err(unanswered)?;
    let deed = if changed.changed { "dropped" } else { "was dropped already" };
    report(client, deed, name, &changed, format);
    let registry = client.buckets(None, ANSWER_LIMIT).await.map_err(unanswered)?;
    let of_name = registry.access().grants().filter(
        |grant| matches!(&grant.what, Granted::Right(_, buckets) if buckets.as_str() == name),
    );
    let of_name: Vec<String> = of_name.map(Grant::to_string).collect();
    if !of_name.is_empty() {
        let given = of_name.join("; ");
        output::warn(format!(
            "these grants are for the next bucket of that name, too: {given}. Take them away with atoll cluster ungrant"
        ));
    }
    Ok(())
}

/// The bucket that is meant, as any node knows it now.
async fn find(client: &Client, name: &str) -> Result<(BucketId, Arc<Entry>)> {
    let registry = client.buckets(None, ANSWER_LIMIT).await.map_err(unanswered)?;
    let (id, entry) = registry.resolve(name).map_err(|unresolved| lost(&unresolved))?;
    Ok((id, entry.clone()))
}

fn lost(unresolved: &Unresolved) -> Failed {
    Failed::refused(unresolved.to_string())
}

/// How far a change has come.
pub struct Spread {
    /// The nodes that know it.
    pub known: Vec<String>,
    /// Those that do not yet.
    pub missing: Vec<String>,
    members: usize,
}

impl Spread {
    pub fn of(client: &Client, changed: &BucketChanged) -> Spread {
        let names = |nodes: &[u32]| nodes.iter().map(|node| NodeId(*node).to_string()).collect();
        let members = client.view().members().len();
        Spread { known: names(&changed.known), missing: names(&changed.missing), members }
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "known on {} of {} nodes", self.known.len(), self.members)?;
        if !self.missing.is_empty() {
            let missing = self.missing.join(", ");
            write!(f, "\n{missing} cannot be reached now and will hear of it from the others")?;
        }
        Ok(())
    }
}

/// What a change has done.
fn report(client: &Client, deed: &str, name: &str, changed: &BucketChanged, format: Format) {
    let (id, spread) = (changed.bucket, Spread::of(client, changed));
    let document = object! {
        schema: "atoll.bucket-change/v1",
        name,
        id: id.to_string(),
        changed: changed.changed,
        known_on: &spread.known,
        missing: &spread.missing,
    };
    let plain = format!("{id}\t{}\t{}", spread.known.join(","), spread.missing.join(","));
    output::answer(format, &document, plain, format!("{deed}: `{name}` ({}), {spread}", short(id)));
}

fn said_in_words(properties: &BTreeMap<&'static str, String>) -> String {
    let words: Vec<String> =
        properties.iter().map(|(name, value)| format!("{name}={value}")).collect();
    words.join(" ")
}

async fn list(client: &Client, all: bool, format: Format) -> Result<()> {
    let registry = client.buckets(None, ANSWER_LIMIT).await.map_err(unanswered)?;
    let buckets = buckets::documents(&registry, |entry| all || !entry.dropped);
    let state = |bucket: &Document| match (bucket.dropped, bucket.conflict) {
        (true, _) => "dropped",
        (false, true) => "conflict",
        (false, false) => "",
    };
    let rows = buckets.iter().map(|bucket| {
        let Document { reach, id, kind, n, properties, .. } = bucket;
        cells![reach, id, kind, n, said_in_words(properties), state(bucket)]
    });
    let beneath = match buckets.iter().any(|bucket| bucket.conflict) {
        true => {
            "\nA name in conflict stands for several buckets, created by nodes that could not see each other: the smallest \
             id has the name, the others are reached as NAME@ID. `atoll bucket drop` ends one of them."
        }
        false => "",
    };
    let headings = ["NAME", "ID", "KIND", "N", "SAYS", ""];
    output::table(format, &buckets::list(&buckets), &headings, rows, beneath);
    Ok(())
}

async fn show(client: &Client, name: &str, format: Format) -> Result<()> {
    let registry = client.buckets(None, ANSWER_LIMIT).await.map_err(unanswered)?;
    let (id, entry) = registry.resolve(name).map_err(|unresolved| lost(&unresolved))?;
    let bucket = &document(&registry, id, entry);
    let others = registry.living(&bucket.name).into_iter().filter(|(other, _)| *other != id);
    let others: Vec<String> =
        others.map(|(other, entry)| document(&registry, other, entry).reach).collect();
    let mut nodes = BTreeMap::new();
    for member in client.view().members() {
        let says = match client.buckets_of(member.id, ANSWER_LIMIT / 5).await {
            Ok(theirs) => match theirs.entry(id) {
                Some(known) if known.version == entry.version && !known.dropped => "knows".into(),
                Some(known) if known.dropped => "dropped".into(),
                Some(_) => "other version".into(),
                None => "unknown".into(),
            },
            Err(error) => error.to_string(),
        };
        nodes.insert(member.id.to_string(), says);
    }
    let deleted = Deleted::of_bucket(client, name).await;
    let document = object! {
        schema: "atoll.bucket/v1",
        ..bucket,
        // what waits to be collected; for operators only
        ?deleted: deleted.as_ref(),
        // the others that have its name
        others: &others,
        // per node: knows, older, unknown, or why it did not answer
        nodes: &nodes,
    };
    let words = said_in_words(&bucket.properties);
    let plain = format!("{}\t{}\t{}\t{words}", bucket.id, bucket.kind, bucket.n);
    let deleted = deleted.iter().map(|deleted| format!("\ndeleted     {}", deleted.words()));
    let said = in_words(bucket, &others, &nodes) + &deleted.collect::<String>();
    output::answer(format, &document, plain, said);
    Ok(())
}

fn in_words(bucket: &Document, others: &[String], nodes: &BTreeMap<String, String>) -> String {
    let Document { reach, id, kind, n, generation, properties, .. } = bucket;
    let says = match properties.is_empty() {
        true if kind == Kind::Strong.word() => {
            "nothing: a majority of the owners agrees on each change".into()
        }
        true => "nothing: requests are as everywhere".into(),
        false => said_in_words(properties),
    };
    let (knowing, ignorant): (Vec<_>, Vec<_>) =
        nodes.iter().partition(|(_, says)| *says == "knows");
    let mut text = format!(
        "\
name        {reach}
id          {id}
kind        {kind}
N           {n} (the first owners of each partition)
generation  {generation}
says        {says}
known on    {} of {} nodes",
        knowing.len(),
        nodes.len()
    );
    for (node, says) in ignorant {
        text += &format!("\n            {node}: {says}");
    }
    if !others.is_empty() {
        text += &format!("\nconflict    the same name: {}", others.join(", "));
    }
    text
}
