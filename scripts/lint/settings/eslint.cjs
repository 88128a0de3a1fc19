// ESLint's recommended rules, for programs of Node.js and for pages.
// scripts/lint/scripts installs these modules outside the tree, where the type check does not look for them.
const [js, globals] = ["@eslint/js", "globals"].map((name) => require(name));

module.exports = [js.configs.recommended, { languageOptions: { globals: { ...globals.node, ...globals.browser } } }];
