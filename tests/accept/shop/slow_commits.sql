-- The commit of a handler takes 50 ms, as with a distant replica. So most kills fall between a commit and its ack.
create or replace function tidings.delay() returns trigger language plpgsql as $$
begin
    perform pg_sleep(0.05);
    return null;
end $$;

drop trigger if exists delay on tidings.inbox;
create constraint trigger delay after insert on tidings.inbox
    initially deferred for each row execute function tidings.delay();
