# shellcheck shell=bash
# The changelog's steps from c044f262 to 8eb49ed49, as far as that book's programs need them.

# Rust: `GROUP` becomes `NAME`.
find README.md docs runtime/tools/cli/templates \( -name '*.md' -o -name '*.rs' \) \
    -exec sed -i -E 's/(const |::)GROUP\b/\1NAME/g' {} +

# Rust: `Plan::database` replaces `Transactional`.
sed -i -e '/^impl Transactional for Catalog {/,/^}/d' \
    -e 's/plan\.on(Self::paid)/plan.database(|catalog| \&catalog.db).on(Self::paid)/' docs/recipes/inbox.md
