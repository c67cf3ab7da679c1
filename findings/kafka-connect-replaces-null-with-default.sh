#!/usr/bin/env bash
# Kafka Connect 4.4.0: JsonConverter writes the default of an optional field in place of an explicit null.
#
# Debezium gives each field the default of its column. So after `update items set discount = null`, readers of the topic
# see the column's default, which the row does not have. Only `replace.null.with.default=false` keeps the null. Seen:
#
#   by default {"discount":10}; with the setting {"discount":null}
#
# It needs Java 17 and Maven.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cat >pom.xml <<'END'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>0</version>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>connect-json</artifactId><version>4.4.0</version></dependency>
  </dependencies>
</project>
END
mvn --batch-mode --quiet org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies -DoutputDirectory=jars

cat >Main.java <<'END'
import java.util.Map;
import org.apache.kafka.connect.data.SchemaBuilder;
import org.apache.kafka.connect.data.Struct;
import org.apache.kafka.connect.json.JsonConverter;

public class Main {
    static String write(Map<String, String> settings) {
        var schema = SchemaBuilder.struct().field("discount", SchemaBuilder.int32().optional().defaultValue(10).build()).build();
        var converter = new JsonConverter();
        converter.configure(settings, false);
        return new String(converter.fromConnectData("items", schema, new Struct(schema).put("discount", null)));
    }

    public static void main(String[] args) {
        System.out.println("by default " + write(Map.of("schemas.enable", "false"))
            + "; with the setting " + write(Map.of("schemas.enable", "false", "replace.null.with.default", "false")));
    }
}
END
seen=$(java -cp 'jars/*' Main.java)
echo "$seen"
[ "$seen" = 'by default {"discount":10}; with the setting {"discount":null}' ] || { echo "the behaviour has changed" >&2 && exit 1; }
