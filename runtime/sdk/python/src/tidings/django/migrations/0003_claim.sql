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
-- event has the header causationid.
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
