create table items (
    id bigint primary key,
    name text not null,
    price numeric(12, 2) not null,
    changed_at timestamptz not null
);
create table outbox (
    id uuid primary key default gen_random_uuid(),
    aggregatetype text not null default 'orders',
    aggregateid text not null,
    type text not null,
    payload jsonb
);
create publication dbz_publication for table items, outbox;

-- Debezium finds these rows in its snapshot.
insert into items values (1, 'Ada', 0.10, '2026-03-01 13:30:00.25+01');
insert into outbox (aggregateid, type, payload) values ('7', 'OrderPlaced', '{"id": 7, "total": "0.10"}');
