-- The outbox and the inbox of tidings, for PostgreSQL 13 or newer. Running this again changes nothing.
do $$ begin
    if current_setting('server_version_num')::integer < 130000 then
        raise 'the server runs PostgreSQL %, but tidings needs 13 or newer', current_setting('server_version');
    end if;
end $$;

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

-- A hash of the event's type and key. It is null in a row that was inserted without tidings.claim, and such a row stands
-- for every type and key.
do $$
begin
    if not exists (select from pg_attribute where attrelid = to_regclass('tidings.inbox') and attname = 'digest') then
        alter table tidings.inbox add column digest text;
    end if;
end $$;

-- Inserts an event's row into the inbox, unless the event has one. It waits for another transaction that has inserted
-- the row, whereas a select would not see it. Events with another type or key may share an ID. The later ones get their
-- own rows, whose source ends with their digest, so use row_source to find the row again. is_emitted says whether the
-- event has the header causationid, and no header chosenid.
create or replace function tidings.claim(
    service text, event_topic text, event_source text, event_id text, event_type text, event_key text, is_emitted boolean,
    out is_new boolean, out row_source text
)
language plpgsql set search_path = '' as $$
declare
    -- Work that is repeated emits the same derived ID, but may choose another key, such as a random one.
    is_derived boolean := is_emitted and event_id ~ '^[0-9a-f]{8}-[0-9a-f]{4}-[78][0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}$';
    own_digest text := left(encode(sha256(convert_to(
        concat(event_type, ' ', case when is_derived then '' else event_key end), 'UTF8')), 'hex'), 16);
    row_digest text;
begin
    row_source := event_source;
    loop
        -- It names the primary key, so that it fails while pg_restore has not created that key yet.
        insert into tidings.inbox (consumer_group, topic, source, id, digest)
        values (service, event_topic, row_source, event_id, own_digest)
        on conflict (consumer_group, topic, source, id) do nothing;
        is_new := found;
        exit when is_new;
        select digest into row_digest from tidings.inbox
        where (consumer_group, topic, source, id) = (service, event_topic, row_source, event_id);
        continue when not found; -- Somebody has just deleted the row.
        exit when row_digest is null or row_digest = own_digest;
        -- A repeat finds its row only through this one, which therefore must not expire first.
        update tidings.inbox set handled_at = greatest(handled_at, now())
        where (consumer_group, topic, source, id) = (service, event_topic, row_source, event_id);
        continue when not found;
        row_source := row_source || ' ' || own_digest;
    end loop;
end $$;

-- Inserts the events that one handler call emits, and derives their IDs and headers from the handled event. It returns
-- null, or the reason why a node would reject the events; the caller must then roll back. The argument has:
--   service, propagate  the service's name, and the additional headers that its events inherit
--   now_ms              the cluster's time, from which delays count
--   cause               the handled event's four inbox key columns, its key and its headers
--   events              each with topic, type, data (JSON text) or data_base64, and optionally id, key, headers, delay_ms
-- Headers are [name, value] pairs. Each value is JSON text too, because PostgreSQL cannot decode a NUL character.
create or replace function tidings.emit(handler_call json) returns text
language plpgsql set search_path = '' as $$
declare
    given jsonb := handler_call;
    service text := given ->> 'service';
    cause jsonb := given -> 'cause';
    is_chained boolean := cause @? 'strict $.headers[*] ? (@[0] == "causationid")';
    earlier_rounds text := jsonb_path_query_first(cause, 'strict $.headers[*] ? (@[0] == "causationrounds")', '{}', true) ->> 1;
    propagated jsonb := '["traceparent", "tracestate", "correlationid"]'
        || lower(coalesce(given ->> 'propagate', '[]') collate "C")::jsonb;
    -- These describe the key's bytes in Kafka, so an event inherits them together with the key.
    key_headers constant text[] := '{kafka-key, kafka-key-encoding}';
    counts jsonb := '{}';
    total_bytes bigint := 0;
    event record;
    kind text;
    digest bytea;
    looks_derived boolean;
    header record;
    names text[];
    members text[];
    header_bytes bigint;
    inherits_key boolean;
    step text;
    own_step text;
    other_steps text[];
    rounds bigint;
    due_ms numeric;
begin
    for event in select * from jsonb_to_recordset(given -> 'events')
        as (id text, topic text, type text, key text, data text, data_base64 text, headers jsonb, delay_ms numeric)
    loop
        -- Other systems remember these IDs, so the derivation must never change. Counting by type keeps an ID stable
        -- when a new version also emits another type. A UUIDv7 cause passes on its time; otherwise the ID is a UUIDv8.
        kind := event.topic || ' ' || event.type;
        counts := counts || jsonb_build_object(kind, coalesce((counts ->> kind)::int, 0) + 1);
        -- A node takes each spelling of such a UUID for a derived ID, although tidings writes only the one in tidings.claim.
        looks_derived := event.id
            ~* '^([{]|urn[:]uuid[:])?[0-9a-f]{8}-?[0-9a-f]{4}-?[78][0-9a-f]{3}-?[0-9a-f]{4}-?[0-9a-f]{12}[}]?$';
        if event.id is null then
            digest := sha256(convert_to(left(array_to_json(array[
                cause ->> 'consumer_group', cause ->> 'topic', cause ->> 'source', cause ->> 'id', event.topic, event.type
            ])::text, -1) || ',' || (counts ->> kind) || ']', 'UTF8'));
            if cause ->> 'id' ~* '^([0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}|[0-9a-f]{12}7[0-9a-f]{19})$' then
                digest := overlay(digest placing substr(uuid_send((cause ->> 'id')::uuid), 1, 6) from 1);
                digest := set_byte(digest, 6, (get_byte(digest, 6) & 15) | (7 << 4));
            else
                digest := set_byte(digest, 6, (get_byte(digest, 6) & 15) | (8 << 4));
            end if;
            digest := set_byte(digest, 8, (get_byte(digest, 8) & 63) | 128);
            event.id := encode(substr(digest, 1, 16), 'hex')::uuid;
        end if;

        members := array['"causationid":' || (cause -> 'id')::text, '"source":' || to_json(service)];
        -- Counts how often the chain has passed each step (a service and a type), which reveals a cycle. An event
        -- with a delay repeats on purpose.
        if is_chained and coalesce(event.delay_ms, 0) < 50 then
            own_step := left(encode(sha256(convert_to(array_to_json(array[service, event.type])::text, 'UTF8')), 'hex'), 8);
            other_steps := '{}';
            rounds := null;
            foreach step in array (string_to_array(btrim(coalesce(earlier_rounds, ''), '"'), ','))[1:32] loop
                exit when step !~ '^[0-9a-f]{8}:[0-9]{1,9}$';
                if starts_with(step, own_step) then
                    rounds := coalesce(rounds, split_part(step, ':', 2)::bigint);
                else
                    other_steps := other_steps || step;
                end if;
            end loop;
            step := own_step || ':' || (coalesce(rounds, 0) + 1);
            members := members || ('"causationrounds":' || to_json(array_to_string(step || other_steps[1:31], ',')));
        end if;

        names := '{}';
        inherits_key := event.key <> '' and event.key = cause ->> 'key';
        for header in select pair ->> 0 as name, pair ->> 1 as value from jsonb_array_elements(event.headers) as pair loop
            names := names || lower(header.name collate "C");
            if names && '{causationid, source, causationrounds, chosenid}' then
                return 'the header ' || header.name || ' is set by tidings';
            end if;
            inherits_key := inherits_key and header.name <> all (key_headers);
            members := members || (to_json(header.name) || ':' || header.value);
        end loop;
        for header in select pair ->> 0 as name, pair ->> 1 as value from jsonb_array_elements(cause -> 'headers') as pair loop
            if (propagated ? lower(header.name collate "C") or inherits_key and header.name = any (key_headers))
                and lower(header.name collate "C") <> all (names)
            then
                names := names || lower(header.name collate "C");
                members := members || (to_json(header.name) || ':' || header.value);
            end if;
        end loop;

        -- Events with a derived ID are the same whatever their key, so a chosen ID must not pass for one.
        if looks_derived then
            members := members || '"chosenid":"true"'::text;
        end if;

        -- In the log, an escape takes one byte, and a header has 4 bytes of framing instead of JSON's 5.
        header_bytes := octet_length(convert_to(
            regexp_replace(array_to_string(members, ''), E'\\\\(u....|.)', '_', 'g'), 'UTF8')) - cardinality(members);
        total_bytes := total_bytes + 28 + header_bytes + coalesce(octet_length(decode(event.data_base64, 'base64')), 0)
            + octet_length(convert_to(concat(event.id, event.type, event.key, event.data), 'UTF8'));
        due_ms := (given ->> 'now_ms')::numeric + event.delay_ms;
        if header_bytes > 16384 then
            return header_bytes || ' bytes of the headers exceed 16384 bytes';
        elsif total_bytes > 1048576 then
            return total_bytes || ' bytes of the events exceed 1048576 bytes';
        elsif due_ms >= 253402300800000 then
            return 'a delay of ' || event.delay_ms || ' ms ends after the year 9999';
        end if;

        insert into tidings.outbox (id, topic, type, key, data, binary_data, headers, deliver_at)
        values (event.id, event.topic, event.type, event.key, event.data::json, decode(event.data_base64, 'base64'),
            ('{' || array_to_string(members, ',') || '}')::json, to_timestamp(due_ms / 1000));
    end loop;
    return null;
end $$;
