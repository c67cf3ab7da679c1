-- The tables of the shop. Each program uses only its own schema. Running this again changes nothing.

create schema if not exists catalog;

create table if not exists catalog.products (
    sku text primary key,
    cents integer not null,
    price_version integer not null default 0,
    stock integer not null check (stock >= 0)
);

create table if not exists catalog.price_history (
    sku text references catalog.products,
    version integer,
    cents integer not null,
    primary key (sku, version)
);

insert into catalog.products (sku, cents, stock)
select 'tea-' || number, 950, 100 from generate_series(0, 9) as number
on conflict do nothing;

create schema if not exists payment;

create table if not exists payment.ledger (
    id bigint generated always as identity primary key,
    order_id text not null,
    kind text not null check (kind in ('charge', 'refund')),
    cents bigint not null
);

create schema if not exists partner;

create table if not exists partner.received (
    webhook_id text primary key,
    arrival bigint generated always as identity,
    event jsonb not null
);
