// The lint rules for all TypeScript and JavaScript. `.ci/install-tools` installs ESLint.

import { createRequire } from "node:module";

// The library's own TypeScript, in the checkout's node_modules, has no compiler API.
const tools = process.env.TEST_TOOLS ?? `${import.meta.dirname}/target/tools`;
const requireTool = createRequire(`${tools}/js/`);
const globals = requireTool("globals");

const browser = ["runtime/operate/gateway/ui/**", "docs/*.js"];
const commonJs = ["**/*.cjs", ".ci/check-dashboard", ".ci/generate-typescript"];

export default [
  requireTool("@eslint/js").configs.recommended,
  ...requireTool("typescript-eslint").configs.recommended,
  { files: ["**/*.jsx"] },
  { files: browser, languageOptions: { globals: globals.browser } },
  { ignores: browser, languageOptions: { globals: globals.node } },
  { files: commonJs, rules: { "@typescript-eslint/no-require-imports": "off" } },
];
