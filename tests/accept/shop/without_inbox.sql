-- The inbox forgets each event at its commit. So the programs of the shop run unchanged, and handle every repeat.
create function tidings.forget() returns trigger language plpgsql as $$
begin
    delete from tidings.inbox
    where (consumer_group, topic, source, id) = (new.consumer_group, new.topic, new.source, new.id);
    return null;
end $$;

create constraint trigger forget after insert on tidings.inbox
    initially deferred for each row execute function tidings.forget();
