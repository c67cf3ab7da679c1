-- Compares the tables with the events and the sagas in tidings, prints the counts, and fails unless all is right.
\set ON_ERROR_STOP on

-- Each line of JSON becomes a row. The quote and the delimiter are bytes that JSON does not have.
create temporary table lines (line jsonb);
\copy lines from program 'for topic in orders supplies payments parcels prices stock-reports purchases tidings.schedules.catalog; do "$TIDINGS_BIN" -q -o jsonl tail $topic --from start --no-follow || exit; done' csv quote e'\x01' delimiter e'\x02'
create temporary table sagas (saga jsonb);
\copy sagas from program '"$TIDINGS_BIN" -q -o jsonl state ls orders --limit 10000000' csv quote e'\x01' delimiter e'\x02'

create temporary table events as
select line ->> 'id' as id, line ->> 'type' as type, line ->> 'key' as key, line -> 'data' as data,
    (line ->> 'offset')::bigint as position,
    (select header ->> 1 from jsonb_array_elements(line -> 'headers') as header where header ->> 0 = 'causationid') as cause
from lines;

create temporary view orders as
select distinct on (key) key, data from events where type = 'order.placed.v1' order by key, position;

create temporary view parcels as select distinct key, type from events where type like 'parcel.%';

create temporary view received as
select event ->> 'id' as id, event ->> 'type' as type, event -> 'data' as data, arrival from partner.received;

-- Each subject lists the things that must exist, and then the things that do exist.
create temporary view expected (subject, thing) as
select 'finished orders', concat_ws(' ', key, type = 'parcel.shipped.v1') from orders left join parcels using (key)
union all select 'charges', concat_ws(' ', key, data ->> 'cents') from orders
union all select 'payment events', key from orders
union all select 'parcel events', key from orders
union all select 'refunds', concat_ws(' ', key, data ->> 'cents') from orders join parcels using (key) where type = 'parcel.failed.v1'
union all select 'price events', concat_ws(' ', sku, version, cents) from catalog.price_history
union all select 'prices at the partner', concat_ws(' ', sku, version, cents) from catalog.price_history
union all select 'nightly reports', id from events where type like 'tidings.tick.%'
union all select 'purchases', id from events where type = 'stock.reported.v1'
union all select 'webhooks', id from events where type similar to '(parcel|price|stock).%';

create temporary view found (subject, thing) as
select 'finished orders', concat_ws(' ', saga ->> 'key', saga #> '{state,status}' ? 'shipped')
    from sagas where saga #> '{state,status}' ?| '{shipped,cancelled}'
union all select kind || 's', concat_ws(' ', order_id, cents) from payment.ledger
union all select 'payment events', key from events where type = 'payment.captured.v1'
union all select 'parcel events', key from events where type like 'parcel.%'
union all select 'price events', concat_ws(' ', key, data ->> 'version', data ->> 'cents')
    from events where type = 'price.changed.v1'
union all select 'prices at the partner', concat_ws(' ', data ->> 'sku', data ->> 'version', data ->> 'cents')
    from received where type = 'price.changed.v1'
union all select 'nightly reports', cause from events where type = 'stock.reported.v1'
union all select 'purchases', cause from events where type = 'supplies.ordered.v1'
union all select 'webhooks', id from received;

create temporary view counts (subject, thing, expected, found) as
select subject, thing, 1, 0 from expected
union all select subject, thing, 0, 1 from found
-- A product starts with 100 units. All units that it has had and no longer has must be in parcels.
union all select 'units taken from stock', item ->> 'sku', (item ->> 'quantity')::integer, 0
    from orders join parcels using (key), jsonb_array_elements(data -> 'items') as item where type = 'parcel.shipped.v1'
union all select 'units taken from stock', sku, 0, 100 - stock from catalog.products
union all select 'units taken from stock', key, 0, (data ->> 'quantity')::integer from events where type = 'goods.arrived.v1';

create temporary view price_order (subject, is_late) as
select 'price events', data -> 'version' < lag(data -> 'version') over (partition by key order by position)
    from events where type = 'price.changed.v1'
union all select 'prices at the partner', data -> 'version' < lag(data -> 'version') over (partition by data -> 'sku' order by arrival)
    from received where type = 'price.changed.v1';

create temporary table report as
select subject, sum(expected) as expected, sum(found) as found,
    sum(greatest(expected - found, 0)) as lost_or_stuck,
    sum(greatest(found - expected, 0)) as doubled,
    (select sum((is_late is true)::integer) from price_order where subject = things.subject) as out_of_order
from (select subject, sum(expected) as expected, sum(found) as found from counts group by subject, thing) as things
group by subject;

\pset footer off
select * from report order by subject;

\set VERBOSITY terse
do $$
begin
    if exists (select from report where doubled > 0) then
        raise 'something is doubled';
    elsif exists (select from report where lost_or_stuck > 0) then
        raise 'something is lost or stuck';
    elsif exists (select from report where out_of_order > 0) then
        raise 'something is out of order';
    elsif (select count(*) from report where expected > 0) < 11 then
        raise 'too little has happened: each of the 11 subjects needs something to count';
    end if;
end $$;
