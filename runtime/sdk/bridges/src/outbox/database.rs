//! The SQL of the relay, for the tables of [`tidings::postgres::SCHEMA`].
//!
//! Each request is a whole transaction in one round trip. So a suspended relay holds no lock, and a pooler may give
//! each request to another session.

use std::collections::BTreeSet;
use std::time::Duration;

use thiserror::Error;
use tidings::postgres::describe;
use tidings_types::limits::EVENT_BYTES_MAX;
use tidings_types::offset::LogIndex;
use tokio::time::timeout;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, SimpleQueryMessage, SimpleQueryRow};

use crate::outbox::progress::Progress;
use crate::outbox::row::{Columns, Row};
use crate::outbox::settings::{Outbox, connector};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The statements that begin each transaction. The server gives up before the relay does, so abandoned requests do not
/// pile up behind a lock. The statistics of a queue are never right, so the planner must use the indexes. A policy that
/// would hide rows becomes an error.
const BEGIN: &str = "begin isolation level read committed;
    set local statement_timeout = '15s'; set local enable_seqscan = off; set local jit = off;
    set local row_security = off;";
/// The rows that one request moves or reads. The row that exceeds the bytes is the last.
const ROWS_MAX: usize = 1_000;
const BYTES_MAX: usize = 512 << 10;
/// The rows among which one request searches for parked rows.
const SEARCHED_MAX: usize = 20_000;
/// The rows that one request deletes from a table.
const DELETED_MAX: u64 = 5_000;
/// The rows that one request counts in a table.
const COUNTED_MAX: u64 = 1_000_000;
/// The columns that both the outbox and its log have.
const COLUMNS: &str =
    "seq, id, topic, type, key, data, binary_data, headers, time, deliver_at, committed_at";
/// The time of the database, in microseconds since 1970.
const NOW_US: &str = "(extract(epoch from now()) * 1e6)::bigint";

#[derive(Debug, Error)]
pub(super) enum DatabaseError {
    #[error("{0}")]
    Connect(String),
    #[error("the database has not answered within {REQUEST_TIMEOUT:?}")]
    Timeout,
    #[error("{}{}", describe(.0), remedy(.0))]
    Request(#[from] tokio_postgres::Error),
    #[error(
        "the database belongs to [outbox.{0}], and another name would publish its rows again. Use that name. If \
         this database is a copy for a new purpose, see docs/recipes/outbox.md"
    )]
    OtherRelay(String),
    #[error(
        "the database belongs to the cluster {0}, and this cluster would publish its old rows again. If the database \
         is a copy for a new purpose, run `truncate tidings.relay, tidings.outbox_log, tidings.outbox` in it. If this \
         cluster replaces that cluster and needs these rows, run `update tidings.relay set clusters = default`"
    )]
    OtherCluster(String),
    #[error(
        "a table of the schema tidings lacks its primary key, as it does while a dump is restored"
    )]
    NoPrimaryKey,
    #[error("the row of tidings.relay is missing")]
    NoRelayRow,
}

fn remedy(error: &tokio_postgres::Error) -> &'static str {
    let is = |state| error.code() == Some(&state);
    if is(SqlState::UNDEFINED_TABLE) || is(SqlState::INVALID_SCHEMA_NAME) {
        "; `tidings bridge outbox-sql` prints the SQL that creates the tables"
    } else if error.as_db_error().and_then(|it| it.routine()) == Some("check_enable_rls") {
        "; the relay must see all rows, so give its role BYPASSRLS, or disable row level security for this table"
    } else if is(SqlState::INSUFFICIENT_PRIVILEGE) {
        "; `tidings bridge outbox-sql --relay-role ROLE` prints the grants"
    } else {
        ""
    }
}

type Result<T> = std::result::Result<T, DatabaseError>;

/// Whether these rows, which were just collected and read, are so few that no limit has left further rows behind.
pub(super) fn are_all(rows: &[Row]) -> bool {
    // The database collects rows by their stored size, which can be a little larger.
    let n_bytes: usize = rows.iter().map(|row| row.n_bytes).sum();
    rows.len() < ROWS_MAX && n_bytes < BYTES_MAX / 2
}

/// The transactions that have locked `tidings.outbox` to write to it.
#[derive(Debug)]
pub(super) struct Writers(BTreeSet<String>);

impl Writers {
    /// The stand-in for the id of a prepared transaction. A transaction gets another id when it is prepared for a
    /// two-phase commit, so it stands for any transaction.
    const PREPARED: &str = "prepared";

    /// Whether none of them is among the `later` writers.
    pub(super) fn have_ended(&self, later: &Self) -> bool {
        self.0.is_disjoint(&later.0) && !later.0.contains(Self::PREPARED)
    }
}

/// The result of [`Database::look`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Look {
    /// Whether any committed row is neither published nor parked.
    pub(super) has_rows: bool,
    /// The file of the sequence that numbers the rows. It changes when the sequence restarts.
    pub(super) sequence_file: u64,
    /// The result of [`Database::erased_through`].
    pub(super) erased_through: Option<LogIndex>,
}

/// A table with rows. In `tidings.outbox`, the number of a row stands for its position.
#[derive(Clone, Copy, Debug)]
pub(super) enum Table {
    Outbox,
    Log,
}

impl Table {
    const fn name(self) -> &'static str {
        match self {
            Self::Outbox => "tidings.outbox",
            Self::Log => "tidings.outbox_log",
        }
    }

    const fn position_column(self) -> &'static str {
        match self {
            Self::Outbox => "seq",
            Self::Log => "position",
        }
    }

    /// Its rows with the columns of the log, for a `from` clause.
    const fn as_log(self) -> &'static str {
        match self {
            Self::Outbox => {
                "(select *, seq as position, null::text as refusal,
                    coalesce(pg_column_size(data), pg_column_size(binary_data))::bigint
                        + octet_length(concat(id, topic, type, key, headers)) as bytes
                  from tidings.outbox) outbox"
            }
            Self::Log => self.name(),
        }
    }
}

/// A connection to the database of an outbox. It must be dropped after an error.
pub(super) struct Database<'a> {
    outbox: &'a Outbox,
    client: Client,
    /// The id of this cluster, as an SQL literal.
    cluster: String,
}

impl<'a> Database<'a> {
    /// Connects, and notes the outbox and its cluster in a database that has none yet. A cluster also gets the
    /// database of the `ancestor` from which it was restored.
    pub(super) async fn connect(
        outbox: &'a Outbox,
        cluster: &str,
        ancestor: Option<&str>,
    ) -> Result<Self> {
        let connector = connector(&outbox.config).map_err(DatabaseError::Connect)?;
        let client = connector.connect().await;
        let client = client.map_err(|error| DatabaseError::Connect(error.to_string()))?;
        let database = Self { outbox, client, cluster: literal(cluster) };
        database.check_tables().await?;
        let name = literal(&outbox.name);
        let ancestor = literal(ancestor.unwrap_or(cluster));
        let cluster = &database.cluster;
        let claim = format!(
            "insert into tidings.relay (name) values ({name}) on conflict (is_only_row) do nothing;
             update tidings.relay set clusters = array_append(clusters, {cluster}::text)
             where name = {name} and {cluster} <> all (clusters)
                and (cardinality(clusters) = 0 or {ancestor} = any (clusters));
             select name from tidings.relay"
        );
        let owner = database.run(&claim).await?.ok_or(DatabaseError::NoRelayRow)?;
        if owner != outbox.name {
            return Err(DatabaseError::OtherRelay(owner));
        }
        if let Some(other) = database.run(&database.select_other_cluster()).await? {
            return Err(DatabaseError::OtherCluster(other));
        }
        Ok(database)
    }

    /// A query for the cluster to which the database belongs, unless that is this cluster.
    fn select_other_cluster(&self) -> String {
        format!(
            "select clusters[cardinality(clusters)] from tidings.relay where {} <> all (clusters)",
            self.cluster
        )
    }

    fn select_erased_through(&self) -> String {
        format!("select erased_through from tidings.relay where erased_by = {}", self.cluster)
    }

    /// Checks that the tables have their primary keys and their trigger. A dump gets its primary keys after its rows,
    /// so a table without its key may still lack rows. And some migration tools leave out triggers.
    async fn check_tables(&self) -> Result<()> {
        let keys = "select count(*) from pg_constraint where contype = 'p'
            and conrelid in ('tidings.outbox'::regclass, 'tidings.outbox_log'::regclass, 'tidings.relay'::regclass)";
        if self.number(keys).await? < 3 {
            return Err(DatabaseError::NoPrimaryKey);
        }
        let trigger = "select count(*) from pg_trigger
            where tgrelid = 'tidings.outbox'::regclass and tgname = 'renumber' and tgenabled <> 'D'";
        let warning = "The trigger renumber of tidings.outbox is missing or disabled, so events can be out of order. \
            `tidings bridge outbox-sql` prints it. Afterwards, pause and resume the outbox.";
        let is_missing = self.number(trigger).await? == 0;
        self.outbox.status.set_warning("trigger", is_missing.then(|| warning.to_owned()));
        let unlogged = "select count(*) from pg_class where relpersistence <> 'p'
            and oid in ('tidings.outbox'::regclass, 'tidings.outbox_log'::regclass, 'tidings.relay'::regclass)";
        let warning = "A table of the schema tidings is unlogged, so a crash of PostgreSQL deletes its events. \
            Run `alter table … set logged`. Afterwards, pause and resume the outbox.";
        let is_unlogged = self.number(unlogged).await? > 0;
        self.outbox.status.set_warning("unlogged", is_unlogged.then(|| warning.to_owned()));
        Ok(())
    }

    /// The highest position that the log has lost to a clean-up.
    pub(super) async fn deleted_through(&self) -> Result<u64> {
        self.number("select deleted_through from tidings.relay").await
    }

    /// Looks for new rows above the [floor](super::floor). It writes nothing, and locks no row.
    ///
    /// The owner is checked each time, because a dump can replace the tables while the connection stays.
    pub(super) async fn look(&self, floor: u64, published: u64) -> Result<Look> {
        let sql = format!(
            "select ({}), ({}), pg_relation_filenode(pg_get_serial_sequence('tidings.outbox', 'seq')::regclass), ({})",
            self.select_other_cluster(),
            count_waiting(floor, published, 1),
            self.select_erased_through(),
        );
        let row = self.last_row(&sql).await?.ok_or(DatabaseError::NoRelayRow)?;
        if let Some(other) = row.get(0) {
            return Err(DatabaseError::OtherCluster(other.to_owned()));
        }
        let number = |idx: usize| row.get(idx).and_then(|it| it.parse::<u64>().ok()).unwrap_or(0);
        Ok(Look {
            has_rows: number(1) > 0,
            sequence_file: number(2),
            erased_through: row.get(3).and_then(parse_index),
        })
    }

    /// The committed rows that are not published, as far as they are counted.
    pub(super) async fn lag(&self, floor: u64, progress: &Progress) -> Result<u64> {
        let complete = progress.complete_through();
        let published = progress.published();
        let n_new = self.number(&count_waiting(floor, published, COUNTED_MAX)).await?;
        let queues: Vec<_> = progress
            .parked()
            .map(|(queue, after)| {
                format!("({}, {}, {after})", literal(&queue.topic), queue.is_scheduled)
            })
            .collect();
        if queues.is_empty() {
            return Ok(n_new);
        }
        let parked = format!(
            "select count(*) from (
                select position, topic, deliver_at is not null as is_scheduled from tidings.outbox_log
                where position > {complete} and position <= {published} order by position limit {COUNTED_MAX}
             ) passed join (values {}) queues (topic, is_scheduled, after) using (topic, is_scheduled)
             where position > after",
            queues.join(", ")
        );
        Ok(n_new + self.number(&parked).await?)
    }

    /// The number that the last collected row had in `tidings.outbox`; 0 if the log is empty.
    pub(super) async fn last_collected(&self) -> Result<u64> {
        let last = "select seq from tidings.outbox_log order by position desc limit 1";
        self.number(&format!("select greatest(0, ({last}))")).await
    }

    pub(super) async fn writers(&self) -> Result<Writers> {
        let sql = format!(
            "select string_agg(case when pid is null then '{}' else virtualtransaction end, ' ') from pg_locks
             where relation = 'tidings.outbox'::regclass and mode = 'RowExclusiveLock'
                and database = (select oid from pg_database where datname = current_database())",
            Writers::PREPARED
        );
        let ids = self.run(&sql).await?.unwrap_or_default();
        Ok(Writers(ids.split_whitespace().map(str::to_owned).collect()))
    }

    /// The highest number, up to `seq_max`, through which `tidings.outbox` has no row above `floor`.
    pub(super) async fn empty_through(&self, floor: u64, seq_max: u64) -> Result<u64> {
        let first =
            format!("select seq from tidings.outbox where {} order by seq limit 1", above(floor));
        self.number(&format!("select greatest(0, least({seq_max}, ({first}) - 1))")).await
    }

    /// The refused rows that nobody has deleted or published again, as far as they are counted.
    pub(super) async fn n_refused(&self) -> Result<u64> {
        let refused = "select from tidings.outbox_log where refusal is not null";
        self.number(&format!("select count(*) from ({refused} limit {COUNTED_MAX}) refused")).await
    }

    /// Moves the first committed rows to the log, which fixes their order. Its synchronous commit also makes the
    /// earlier commits of the writers durable.
    ///
    /// A position is never below the time. So a database that has fallen back to an older copy gives out no position
    /// a second time, even to a relay whose `published` is out of date.
    pub(super) async fn collect(&self, floor: u64, published: u64) -> Result<()> {
        let is_above_floor = above(floor);
        let sql = format!(
            "set local synchronous_commit = on;
             select pg_advisory_xact_lock(hashtext('tidings.outbox'));
             with waiting as (
                select seq, coalesce(pg_column_size(data), pg_column_size(binary_data)) as bytes
                from tidings.outbox where {is_above_floor} order by seq limit {ROWS_MAX}
             ), summed as (
                select seq, sum(bytes) over (order by seq) - bytes as bytes_before from waiting
             ), moved as (
                delete from tidings.outbox
                where seq = any (array(select seq from summed where bytes_before < {BYTES_MAX}))
                returning {COLUMNS}
             )
             insert into tidings.outbox_log (position, bytes, {COLUMNS})
             select (select greatest(max(position), {published}, {NOW_US}) from tidings.outbox_log)
                    + row_number() over (order by seq),
                coalesce(octet_length(data::text), octet_length(binary_data))::bigint
                    + octet_length(concat(id, topic, type, key, headers)),
                {COLUMNS}
             from moved"
        );
        self.run(&sql).await.map(drop)
    }

    /// The end of the part of the log after this position in which one request may search, up to `position_max`.
    pub(super) async fn search_end(&self, after: u64, position_max: u64) -> Result<u64> {
        let sql = format!(
            "select least({position_max}, (
                select position from tidings.outbox_log where position > {after}
                order by position offset {SEARCHED_MAX} limit 1
             ))"
        );
        self.number(&sql).await
    }

    /// The first rows of a table after a position.
    pub(super) async fn read(&self, table: Table, after: u64) -> Result<Vec<Row>> {
        self.read_where(table, &format!("position > {after}")).await
    }

    /// The first rows of these topics after a position, and up to the position `through`.
    pub(super) async fn read_topics(
        &self,
        topics: &BTreeSet<&str>,
        after: u64,
        through: u64,
    ) -> Result<Vec<Row>> {
        let topics: Vec<_> = topics.iter().copied().map(literal).collect();
        let topics = topics.join(", ");
        self.read_where(
            Table::Log,
            &format!("position > {after} and position <= {through} and topic in ({topics})"),
        )
        .await
    }

    async fn read_where(&self, table: Table, condition: &str) -> Result<Vec<Row>> {
        // A database without an encoding can hold texts that it refuses to send as UTF-8.
        let encoding =
            "(select case getdatabaseencoding() when 'SQL_ASCII' then 'SQL_ASCII' else 'UTF8' end)";
        let cut = |bytes: &str| format!("substr({bytes}, 1, {EVENT_BYTES_MAX})");
        let texts = ["id", "topic", "type", "key", "headers::text", "data::text"]
            .map(|column| cut(&format!("convert_to({column}, {encoding})")))
            .join(", ");
        let binary_data = cut("binary_data");
        let rows = table.as_log();
        let sql = format!(
            "select position, bytes, {texts}, {binary_data},
                floor(extract(epoch from coalesce(deliver_at, time)) * 1000)::float8,
                deliver_at is not null, refusal is not null, floor(extract(epoch from committed_at) * 1000)::float8
             from (
                select *, sum(bytes) over (order by position) - bytes as bytes_before
                from (select * from {rows} where {condition} order by position limit {ROWS_MAX}) waiting
             ) summed
             where bytes_before < {BYTES_MAX} order by position"
        );
        let found = in_time(self.client.query_typed(&sql, &[])).await?;
        found.iter().map(|row| Ok(Row::new(&columns(row)?, &self.outbox.name))).collect()
    }

    /// Notes the reason in each row that is refused, which keeps it from the clean-up.
    pub(super) async fn note_refusals(&self, rows: &[Row]) -> Result<()> {
        let update = |Row { refusal, position, .. }: &Row| {
            let reason = refusal.as_deref().map_or_else(|| "null".to_owned(), literal);
            format!("update tidings.outbox_log set refusal = {reason} where position = {position};")
        };
        let changed = rows.iter().filter(|row| row.refusal.is_some() || row.was_refused);
        let sql: String = changed.map(update).collect();
        if sql.is_empty() { Ok(()) } else { self.run(&sql).await.map(drop) }
    }

    /// The time of the database, in milliseconds since 1970.
    pub(super) async fn now_ms(&self) -> Result<u64> {
        self.number(&format!("select {NOW_US} / 1000")).await
    }

    /// The entry of this cluster up to which the rows of all erasures are deleted; `None` before its first sweep.
    pub(super) async fn erased_through(&self) -> Result<Option<LogIndex>> {
        Ok(self.run(&self.select_erased_through()).await?.as_deref().and_then(parse_index))
    }

    pub(super) async fn note_erased_through(&self, index: LogIndex) -> Result<()> {
        let sql = format!(
            "update tidings.relay set erased_by = {}, erased_through = {}",
            self.cluster,
            index.get()
        );
        self.run(&sql).await.map(drop)
    }

    /// The position of the last row of a table; 0 if it is empty.
    pub(super) async fn last_position(&self, table: Table) -> Result<u64> {
        let name = table.name();
        let column = table.position_column();
        self.number(&format!("select greatest(0, max({column})) from {name}")).await
    }

    /// Deletes rows that were read from this table.
    pub(super) async fn delete(&self, table: Table, rows: &[Row]) -> Result<()> {
        if rows.is_empty() {
            return Ok(());
        }
        let name = table.name();
        let column = table.position_column();
        let positions: Vec<_> = rows.iter().map(|row| row.position.to_string()).collect();
        let sql = format!("delete from {name} where {column} in ({})", positions.join(", "));
        self.run(&sql).await.map(drop)
    }

    /// Deletes some published rows whose retention has ended. Returns whether there may be more.
    pub(super) async fn clean_log(&self, published: u64) -> Result<bool> {
        let retention_us = self.outbox.config.retention.as_micros().min(i64::MAX as u128);
        let sql = format!(
            "with deleted as (
                delete from tidings.outbox_log where position = any (array(
                    select position from tidings.outbox_log
                    where position > (select deleted_through from tidings.relay)
                        and position <= least({published}, {NOW_US} - {retention_us}) and refusal is null
                    order by position limit {DELETED_MAX}
                )) returning position
             ), noted as (
                update tidings.relay set deleted_through = (select max(position) from deleted)
                where deleted_through < (select max(position) from deleted)
             )
             select count(*) from deleted"
        );
        self.clean(&sql).await
    }

    /// Deletes some rows of the inbox whose retention has ended. Returns whether there may be more.
    pub(super) async fn clean_inbox(&self) -> Result<bool> {
        let Some(retention) = self.outbox.config.inbox_retention else { return Ok(false) };
        let retention_s = retention.as_secs_f64();
        let sql = format!(
            "with deleted as (
                delete from tidings.inbox where ctid = any (array(
                    select ctid from tidings.inbox
                    where handled_at < to_timestamp(greatest(0, extract(epoch from now()) - {retention_s}))
                    order by handled_at limit {DELETED_MAX}
                )) returning 1
             )
             select count(*) from deleted"
        );
        self.clean(&sql).await
    }

    /// Runs a step of a clean-up. It gives way to a lock, because no row is published while it waits.
    async fn clean(&self, sql: &str) -> Result<bool> {
        match self.number(&format!("set local lock_timeout = '10ms'; {sql}")).await {
            Err(DatabaseError::Request(error))
                if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) =>
            {
                in_time(self.client.batch_execute("rollback")).await?;
                Ok(false)
            }
            n_deleted => Ok(n_deleted? == DELETED_MAX),
        }
    }

    /// Runs statements in one transaction, and returns the last value that they select.
    async fn run(&self, sql: &str) -> Result<Option<String>> {
        Ok(self.last_row(sql).await?.and_then(|row| row.get(0).map(str::to_owned)))
    }

    async fn last_row(&self, sql: &str) -> Result<Option<SimpleQueryRow>> {
        let messages = in_time(self.client.simple_query(&format!("{BEGIN} {sql}; commit"))).await?;
        Ok(messages.into_iter().rev().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        }))
    }

    /// Runs a query that selects a number. A count always has a value, so only a query of `tidings.relay` can lack it.
    async fn number(&self, sql: &str) -> Result<u64> {
        self.run(sql).await?.and_then(|it| it.parse().ok()).ok_or(DatabaseError::NoRelayRow)
    }
}

/// A query that counts the new rows of the outbox and of its log, each up to a limit.
fn count_waiting(floor: u64, published: u64, limit: u64) -> String {
    format!(
        "select count(*) from (
            (select seq from tidings.outbox where {} order by seq limit {limit})
            union all
            (select position from tidings.outbox_log where position > {published} order by position limit {limit})
         ) waiting",
        above(floor)
    )
}

/// The condition for the rows above a floor. The floor 0 leaves out no row at all.
fn above(floor: u64) -> String {
    if floor == 0 { "true".to_owned() } else { format!("seq > {floor}") }
}

fn parse_index(text: &str) -> Option<LogIndex> {
    text.parse().ok().map(LogIndex::new)
}

async fn in_time<T>(
    request: impl Future<Output = std::result::Result<T, tokio_postgres::Error>>,
) -> Result<T> {
    Ok(timeout(REQUEST_TIMEOUT, request).await.map_err(|_| DatabaseError::Timeout)??)
}

/// Takes the columns in the order in which [`Database::read`] selects them.
fn columns(row: &tokio_postgres::Row) -> Result<Columns<'_>> {
    let optional = |idx: usize| row.try_get::<_, Option<&[u8]>>(idx);
    Ok(Columns {
        position: row.try_get::<_, i64>(0)?.cast_unsigned(),
        n_bytes: row.try_get::<_, i64>(1)?.try_into().unwrap_or(usize::MAX),
        id: row.try_get(2)?,
        topic: row.try_get(3)?,
        kind: row.try_get(4)?,
        key: optional(5)?.unwrap_or_default(),
        headers: optional(6)?,
        data: optional(7)?.or(optional(8)?).unwrap_or_default(),
        time_ms: row.try_get(9)?,
        is_scheduled: row.try_get(10)?,
        was_refused: row.try_get(11)?,
        committed_ms: row.try_get::<_, f64>(12)? as u64,
    })
}

/// An SQL string of printable ASCII, which a database takes whatever its encoding and its settings.
fn literal(text: &str) -> String {
    let printable = text.replace(|it| !matches!(it, ' '..='~'), "?");
    format!("E'{}'", printable.replace('\\', r"\\").replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_literal_has_no_character_that_could_end_it() {
        assert_eq!(literal("it's a \\ in\nZürich"), r"E'it''s a \\ in?Z?rich'");
    }
}
