#!/usr/bin/env bash
# Debezium 3.6.1, PostgreSQL 17: the event of a delete has values in `before` that the row never had.
#
# By default, PostgreSQL logs only the primary key of a deleted row. Debezium gives the other columns as null if they
# allow null, but as zeros if they do not. Nothing in the event tells these from real values. Seen for the row
# (1, 'Ada', 12.34, true, 'a note'):
#
#   "before":{"id":1,"name":"","price":"0.00","is_paid":false,"note":null}
#
# It needs Java 17, Maven and micromamba.
set -euo pipefail
work=$(mktemp -d -p /tmp) server=""
trap '[ -z "$server" ] || { kill -QUIT $server && wait $server; } || true; rm -rf "$work"' EXIT
cd "$work"
cat >pom.xml <<'END'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>0</version>
  <dependencies>
    <dependency><groupId>io.debezium</groupId><artifactId>debezium-embedded</artifactId><version>3.6.1.Final</version></dependency>
    <dependency><groupId>io.debezium</groupId><artifactId>debezium-connector-postgres</artifactId><version>3.6.1.Final</version></dependency>
  </dependencies>
</project>
END
mvn --batch-mode --quiet org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies -DoutputDirectory=jars
micromamba create --quiet --yes --always-copy --prefix "$work/pg" --channel conda-forge postgresql=17 >/dev/null

# PostgreSQL refuses to run as root.
user=()
[ $EUID != 0 ] || { chown nobody . && user=(setpriv --reuid nobody --regid "$(id -g nobody)" --clear-groups); }
port=$(shuf -i 20000-32000 -n 1)
"${user[@]}" pg/bin/initdb --username postgres --auth trust --no-locale --no-sync data >/dev/null
"${user[@]}" pg/bin/postgres -D data -h 127.0.0.1 -p "$port" -k '' -c wal_level=logical >log 2>&1 &
server=$!
for _ in $(seq 120); do pg/bin/pg_isready --quiet -h 127.0.0.1 -p "$port" && break || sleep 0.5; done
pg/bin/psql --quiet -h 127.0.0.1 -p "$port" -U postgres -v ON_ERROR_STOP=1 >/dev/null <<'END'
create table items (id int primary key, name text not null, price numeric(12, 2) not null, is_paid bool not null, note text);
insert into items values (1, 'Ada', 12.34, true, 'a note');
create publication dbz_publication for table items;
select pg_create_logical_replication_slot('debezium', 'pgoutput');
delete from items;
END

cat >Main.java <<'END'
import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.Json;

public class Main {
    public static void main(String[] args) throws Exception {
        var settings = new java.util.Properties();
        settings.load(new java.io.StringReader("""
            name=shop
            topic.prefix=shop
            connector.class=io.debezium.connector.postgresql.PostgresConnector
            offset.storage=org.apache.kafka.connect.storage.FileOffsetBackingStore
            offset.storage.file.filename=offsets
            plugin.name=pgoutput
            snapshot.mode=no_data
            decimal.handling.mode=string
            converter.schemas.enable=false
            database.hostname=127.0.0.1
            database.user=postgres
            database.dbname=postgres
            database.port=""" + args[0]));
        DebeziumEngine.create(Json.class).using(settings).notifying(change -> {
            System.out.println(change.value());
            Runtime.getRuntime().halt(0);
        }).using((isDone, message, error) -> System.err.println(message)).build().run();
    }
}
END
before=$(timeout 300 java -Xmx512m -cp 'jars/*' Main.java "$port" | grep -o '"before":{[^}]*}')
echo "$before"
[ "$before" = '"before":{"id":1,"name":"","price":"0.00","is_paid":false,"note":null}' ] ||
    { echo "the behaviour has changed" >&2 && exit 1; }
