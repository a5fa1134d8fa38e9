//! `atoll serve token`: creates, lists and revokes the API tokens that the cluster stores.

use std::time::Duration;

use atoll_client::{Client, Profile};
use atoll_gateway::{
    redis, tokens,
    tokens::{REFRESH_INTERVAL, Replication},
};
use atoll_wire::{BucketPattern, Right, TokenSpec};
use clap::{Args, Subcommand};
use itertools::Itertools;

use crate::{
    CliError, CliResult, Context, Exit, Report, admin::cluster::removals, cells, object,
    request::name_parser, terminal::output,
};

/// The last millisecond of the year 9999, after which a time cannot be printed.
const UNTIL_MS_MAX: u64 = 253_402_300_799_999;

#[derive(Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it; it cannot be shown again
    #[command(after_help = "\
Examples:
  atoll serve token create me
  atoll serve token create shop --buckets 'carts,orders-*' --for 90d
  atoll serve token create prometheus --allow read --buckets ''     metrics and status only

The token works at every gateway of the cluster. It never exceeds the current grants of the user who
creates it, and ends if that user's certificate is revoked.")]
    Create(CreateArgs),
    /// List tokens and their permissions; operators see those of all users
    List,
    /// Revoke a token at all gateways, and end its connections and streams
    #[command(after_help = "\
Example:
  atoll serve token revoke shop

Users can revoke their own tokens, and operators all. Exits with 5 if a node has not stored the
revocation; repeat the command to check again.")]
    Revoke {
        /// Name of the token to revoke
        name: String,
    },
}

/// The arguments of `atoll serve token create`.
#[derive(Args)]
pub struct CreateArgs {
    /// Token name
    name: String,

    /// Permission on the buckets; write includes read, and manage also allows creating, altering
    /// and dropping buckets
    #[arg(long, value_name = "PERMISSION", default_value = "write", value_parser = name_parser(Right::ALL, Right::as_str))]
    allow: Right,

    /// Comma-separated bucket names; a trailing * matches any suffix
    #[arg(long, value_name = "PATTERNS", default_value = "*")]
    buckets: String,

    /// Lifetime of the token, e.g. 90d [default: until revoked]
    #[arg(long = "for", value_name = "DURATION", value_parser = humantime::parse_duration)]
    lifetime: Option<Duration>,

    /// Default quorum options for Redis connections, e.g. 'r 1 w 2 strict' [default: the bucket's
    /// settings]
    #[arg(long = "use", value_name = "OPTIONS")]
    default_options: Option<String>,
}

/// Runs the command.
pub async fn run(command: TokenCommand, cx: &Context) -> CliResult<Report> {
    let (profile, client) = cx.connect_with_profile().await?;
    match command {
        TokenCommand::Create(args) => create(&client, args).await,
        TokenCommand::List => list(&client).await,
        TokenCommand::Revoke { name } => revoke(&client, &profile, &name).await,
    }
}

async fn create(client: &Client, args: CreateArgs) -> CliResult<Report> {
    let CreateArgs { name, allow, buckets, lifetime, default_options } = args;
    let options = default_options.unwrap_or_default();
    redis::parse_options(&options)
        .map_err(|reason| CliError::refused(format!("--use: {reason}")))?;
    let names = buckets.split(',').map(str::trim).filter(|name| !name.is_empty());
    let buckets: Vec<BucketPattern> =
        names.map(str::parse).collect::<Result<_, _>>().map_err(CliError::refused)?;
    let until_ms = lifetime.map(|lifetime| {
        let until_ms = tokens::time_after(client, lifetime);
        until_ms.filter(|until_ms| *until_ms <= UNTIL_MS_MAX).ok_or_else(|| {
            CliError::refused("--for is too long; omit it for a token that does not expire")
        })
    });
    let until_ms = until_ms.transpose()?;
    let spec = TokenSpec { name: name.clone(), allow, buckets, until_ms, options, is_link: false };
    let (token, Replication { stored_on, missing }) = tokens::create(client, spec).await?;
    let known_on = output::strings(&stored_on);
    let missing = output::strings(&missing);
    let document = object! {
        schema: "atoll.serve-token/v1",
        name,
        token: &token,
        known_on,
        missing: &missing,
    };
    let warning =
        format!("{} could not be reached and will receive the token later", missing.join(", "));
    Ok(Report::new(&document, &token, &token).warnings((!missing.is_empty()).then_some(warning)))
}

async fn list(client: &Client) -> CliResult<Report> {
    let access = tokens::list(client).await?;
    let now_ms = client.time().now_ms();
    let mut listed = access.tokens().values().collect_vec();
    listed.retain(|token| !(token.is_revoked || token.spec.is_link && token.is_expired(now_ms)));
    listed.sort_by_key(|token| &token.spec.name);
    let buckets =
        |spec: &TokenSpec| output::strings(spec.buckets.iter().map(BucketPattern::as_str));
    let until = |spec: &TokenSpec| spec.until_ms.map(output::timestamp);
    let documents = listed.iter().map(|token| {
        let spec = &token.spec;
        object! {
            name: &spec.name,
            allow: spec.allow.as_str(),
            buckets: buckets(spec),
            ?until: until(spec),
            ?options: (!spec.options.is_empty()).then_some(&spec.options),
            expired: token.is_expired(now_ms),
            creator: &token.creator.user,
            creator_revoked: access.is_creator_revoked(token),
        }
    });
    let document = object! { schema: "atoll.serve-tokens/v1", tokens: documents.collect_vec() };
    let rows = listed.iter().map(|token| {
        let spec = &token.spec;
        let user = &token.creator.user;
        let expires = until(spec).unwrap_or_else(|| "-".into());
        let note = if access.is_creator_revoked(token) { " (revoked)" } else { "" };
        let creator = format!("{user}{note}");
        cells![spec.name, spec.allow, buckets(spec).join(","), expires, creator, spec.options]
    });
    let headings = ["NAME", "ALLOW", "BUCKETS", "EXPIRES", "CREATOR", "OPTIONS"];
    Ok(Report::table(&document, &headings, rows, ""))
}

async fn revoke(client: &Client, profile: &Profile, name: &str) -> CliResult<Report> {
    let revoked = tokens::revoke(client, name).await?;
    let Replication { stored_on, missing } = revoked.ok_or_else(|| {
        CliError::refused(format!("token `{name}` does not exist"))
            .hint("see `atoll serve token list`; only operators see the tokens of other users")
    })?;
    tokio::join!(
        removals::refresh(client, profile, stored_on.first().copied()),
        // A gateway that is connected to an updated node then no longer accepts the token.
        tokio::time::sleep(2 * REFRESH_INTERVAL),
    );
    let known_on = output::strings(&stored_on);
    let missing = output::strings(&missing);
    let document = object! {
        schema: "atoll.serve-token-revoked/v1",
        name,
        known_on: &known_on,
        missing: &missing,
    };
    if missing.is_empty() {
        return Ok(Report::new(&document, name, format!("revoked `{name}`")));
    }
    let known_on = known_on.join(", ");
    let missing = missing.join(", ");
    let summary = format!("incomplete: revoked `{name}` on {known_on} but not on {missing}");
    let message = format!(
        "{missing} could not be reached; a gateway that reaches no other node may still accept \
         the token"
    );
    let incomplete = CliError::new(Exit::Degraded, message)
        .hint("the revocation is stored; run `atoll status` to see which nodes are down");
    Ok(Report::new(&document, name, summary).failing(Some(incomplete)))
}
