// Paths are relative to the repository's root, from which scripts/test runs ESLint.
import js from "@eslint/js";
import globals from "globals";

export default [
  js.configs.recommended,
  { languageOptions: { globals: globals.browser } },
  { files: ["compat-tests/**", "scripts/package/npm/**"], languageOptions: { globals: globals.node } },
];
