-- The outbox and the inbox of tidings, for PostgreSQL 13 or newer. Running this again changes nothing.
create schema if not exists tidings;

-- A service inserts its events here, in the transaction that changes its own tables.
create table if not exists tidings.outbox (
    seq bigint generated always as identity primary key,
    id text not null default gen_random_uuid(),
    topic text not null,
    type text not null,
    key text,
    -- Unlike jsonb, json keeps the text byte for byte.
    data json,
    binary_data bytea,
    -- An object whose values are strings.
    headers json,
    time timestamptz not null default clock_timestamp(),
    -- If it is set, the event enters its topic at this time.
    deliver_at timestamptz,
    -- The trigger sets it. An erasure of the key covers the row only if it is later than this time.
    committed_at timestamptz not null default clock_timestamp(),
    constraint has_data_or_binary_data check (num_nonnulls(data, binary_data) = 1)
);

-- Numbers a row again at the commit, when its transaction holds all its locks. So transactions that change the same
-- row of a service are published in the order of their commits. A search by ctid conflicts with no serializable
-- transaction, and the setting keeps a plan for the empty table from scanning a full table.
create or replace function tidings.renumber() returns trigger
language plpgsql security definer set search_path = '' set enable_seqscan = off as $$
begin
    update tidings.outbox set seq = default, committed_at = default where ctid = new.ctid;
    if not found then -- The transaction has updated the row.
        update tidings.outbox set seq = default, committed_at = default where seq = new.seq;
    end if;
    return null;
end $$;

do $$
begin
    if not exists (select from pg_trigger where tgrelid = to_regclass('tidings.outbox') and tgname = 'renumber') then
        create constraint trigger renumber after insert on tidings.outbox
            initially deferred for each row execute function tidings.renumber();
    end if;
end $$;

-- The relay moves committed rows here, and publishes them in the order of their positions. They stay for some days,
-- so that a cluster that is restored from a backup can fetch them again.
create table if not exists tidings.outbox_log (
    position bigint primary key,
    bytes bigint not null,
    -- Why the row has not become an event. The relay deletes such a row only if its key is erased.
    refusal text,
    like tidings.outbox
);

create index if not exists outbox_log_refused on tidings.outbox_log (position) where refusal is not null;

-- It has one row, once a relay has connected.
create table if not exists tidings.relay (
    is_only_row boolean primary key default true check (is_only_row),
    name text not null,
    -- The cluster that publishes the rows, after the clusters from which it was restored. Other clusters are refused.
    clusters text[] not null default '{}',
    -- The highest position that the relay has deleted from the log.
    deleted_through bigint not null default 0,
    -- The tables have no rows that this cluster has erased, up to the erasure with this id.
    erased_by text,
    erased_through bigint
);

-- The transaction of a handler begins by inserting its event here, and does its work only if the row is new.
create table if not exists tidings.inbox (
    consumer_group text not null,
    topic text not null,
    source text not null,
    id text not null,
    handled_at timestamptz not null default now(),
    -- The reply of the handler, if the event is a request. An object with the one field $tidings also has tickets.
    reply json,
    primary key (consumer_group, topic, source, id)
);

create index if not exists inbox_handled_at on tidings.inbox (handled_at);
