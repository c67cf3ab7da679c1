#!/usr/bin/env bash
# Debezium 3.6.1, MySQL 9.6.0: different changes of one row have the same `source`, with the same file, position and row.
#
# Readers use that position to recognize the changes that Debezium repeats after a crash. With
# binlog_transaction_compression, each change of a transaction gets the position of the whole transaction. So the third
# of the updates 0 to 1, 1 to 0 and 0 to 1 cannot be told from a repeat of the first. Seen:
#
#   different sources of three updates: 3 without compression, 1 with it
#
# It needs Java 17, Maven and micromamba.
set -euo pipefail
work=$(mktemp -d) server=""
trap '[ -z "$server" ] || { kill -KILL $server && wait $server; } 2>/dev/null || true; rm -rf "$work"' EXIT
cd "$work"
cat >pom.xml <<'END'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>0</version>
  <dependencies>
    <dependency><groupId>io.debezium</groupId><artifactId>debezium-embedded</artifactId><version>3.6.1.Final</version></dependency>
    <dependency><groupId>io.debezium</groupId><artifactId>debezium-connector-mysql</artifactId><version>3.6.1.Final</version></dependency>
  </dependencies>
</project>
END
mvn --batch-mode --quiet org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies -DoutputDirectory=jars
micromamba create --quiet --yes --prefix "$work/mysql" --channel conda-forge mysql-server=9.6.0 >/dev/null

port=$(shuf -i 20000-32000 -n 1)
mysqld=(mysql/bin/mysqld --no-defaults --user="$(id -un)" --datadir="$work/data")
"${mysqld[@]}" --initialize-insecure >log 2>&1
"${mysqld[@]}" --bind-address=127.0.0.1 --port="$port" --socket="$work/socket" --mysqlx=0 >log 2>&1 &
server=$!
for _ in $(seq 240); do grep -q 'ready for connections' log && break || sleep 0.5; done

cat >Main.java <<'END'
import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.Json;
import java.util.HashSet;
import java.util.concurrent.LinkedBlockingQueue;

public class Main {
    public static void main(String[] args) throws Exception {
        var sql = java.sql.DriverManager.getConnection("jdbc:mysql://127.0.0.1:" + args[0], "root", "").createStatement();
        sql.execute("create database shop");
        sql.execute("create table shop.items (id int primary key, n int)");
        sql.execute("insert into shop.items values (1, 0), (2, 0)");

        var settings = new java.util.Properties();
        settings.load(new java.io.StringReader("""
            name=shop
            topic.prefix=shop
            connector.class=io.debezium.connector.mysql.MySqlConnector
            offset.storage=org.apache.kafka.connect.storage.FileOffsetBackingStore
            offset.storage.file.filename=offsets
            schema.history.internal=io.debezium.relational.history.MemorySchemaHistory
            include.schema.changes=false
            converter.schemas.enable=false
            database.include.list=shop
            database.server.id=7
            database.hostname=127.0.0.1
            database.user=root
            database.port=""" + args[0]));
        var changes = new LinkedBlockingQueue<String>();
        new Thread(DebeziumEngine.create(Json.class).using(settings).notifying(change -> changes.add(change.value()))
            .using((isDone, message, error) -> System.err.println(message)).build()).start();
        changes.take();
        changes.take();

        var counts = new int[2];
        for (int compression = 0; compression < 2; compression++) {
            sql.execute("set session binlog_transaction_compression = " + compression);
            sql.execute("begin");
            for (int n : new int[] {1, 0, 1}) sql.execute("update shop.items set n = " + n + " where id = " + (compression + 1));
            sql.execute("commit");
            var sources = new HashSet<String>();
            for (int i = 0; i < 3; i++) sources.add(changes.take().replaceAll(".*\"source\":(\\{[^}]*}).*", "$1"));
            counts[compression] = sources.size();
        }
        System.out.println("different sources of three updates: " + counts[0] + " without compression, " + counts[1] + " with it");
        Runtime.getRuntime().halt(0);
    }
}
END
seen=$(timeout 300 java -Xmx512m -cp 'jars/*' Main.java "$port")
echo "$seen"
[ "$seen" = "different sources of three updates: 3 without compression, 1 with it" ] || { echo "the behaviour has changed" >&2 && exit 1; }
