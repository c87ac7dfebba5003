#!/usr/bin/env python3
"""Prints Rust code that uses every public item of some crates. The arguments are rustdoc's JSON files (README.md)."""

import json
import sys
from collections.abc import Iterator, Sequence
from typing import Any

# A value of rustdoc's JSON, whose format is unstable and has no Python types.
Json = Any
# The path at which an item is defined.
Definition = tuple[str, ...]

# Rustdoc names the private module that defines an item. Most items are exported by their crate's root; these are not.
EXPORTED_BY = {
    "bytes": "prost::bytes",
    "core::sync::atomic": "std::sync::atomic",
    "futures_core": "futures::future",
    "http": "tonic::codegen::http",
    "http_body": "tonic::codegen",
    "prost::encoding": "prost::encoding",
    "rustls::crypto": "rustls::crypto",
    "rustls::webpki": "rustls::server",
    "rustls_pki_types": "rustls::pki_types",
    "serde_core": "serde",
    "tokio::io": "tokio::io",
    "tokio::net": "tokio::net",
    "tokio::sync::watch": "tokio::sync::watch",
    "tonic::body": "tonic::body",
    "tonic::client": "tonic::client",
    "tonic::codec": "tonic::codec",
    "tonic::codegen": "tonic::codegen",
    "tonic::server": "tonic::server",
    "tonic::service": "tonic::service",
    "tonic::service::interceptor": "tonic::service::interceptor",
    "tonic::transport": "tonic::transport",
    "tonic::transport::server": "tonic::transport::server",
    "tower_layer": "tower",
    "tower_service": "tower",
}
UNSTABLE_TRAITS = {"Freeze", "StructuralPartialEq", "UnsafeUnpin"}
# prost derives these only if every field has them, and a message may gain fields.
TRAITS_OF_FIELDS = {"Copy", "Eq", "Hash"}
NO_GENERICS: Json = {"params": [], "where_predicates": []}


def variant(value: Json) -> tuple[str, Json]:
    """Splits a JSON enum into its tag and its content."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def angled(parts: Sequence[str]) -> str:
    return f"<{', '.join(parts)}>" if parts else ""


def foreign_path(parts: Definition) -> str:
    for length in range(len(parts) - 1, 0, -1):
        if module := EXPORTED_BY.get("::".join(parts[:length])):
            return f"{module}::{parts[-1]}"
    if parts[0] in ("core", "alloc", "std"):
        return f"std::{parts[1]}::{parts[-1]}"
    return f"{parts[0]}::{parts[-1]}"


class Crate:
    def __init__(self, file: str, public_paths: dict[Definition, str]) -> None:
        with open(file) as source:
            self.json = json.load(source)
        self.public_paths = public_paths
        self.self_type = ""
        root = self.item(self.json["root"])
        self.exports = list(self.walk(root, root["name"]))
        for path, item_id in self.exports:
            public_paths.setdefault(self.definition(item_id), path)

    def item(self, item_id: int | None) -> Json:
        return self.json["index"].get(str(item_id))

    def definition(self, item_id: int) -> Definition:
        return tuple(self.json["paths"][str(item_id)]["path"])

    def walk(self, module: Json, prefix: str) -> Iterator[tuple[str, int]]:
        for item in map(self.item, module["inner"]["module"]["items"]):
            kind, inner = variant(item["inner"])
            if kind == "module":
                yield from self.walk(item, f"{prefix}::{item['name']}")
            elif kind != "use":
                yield f"{prefix}::{item['name']}", item["id"]
            elif inner["is_glob"]:
                yield from self.walk(self.item(inner["id"]), prefix)
            else:
                yield f"{prefix}::{inner['name']}", inner["id"]

    def path(self, path: Json, constraints: Sequence[str] = ()) -> str:
        parts = self.definition(path["id"])
        name = self.public_paths.get(parts) or foreign_path(parts)
        kind, args = variant(path["args"] or {"angle_bracketed": {"args": [], "constraints": []}})
        if kind == "parenthesized":
            return f"{name}({', '.join(map(self.type, args['inputs']))}) -> {self.type(args['output'])}"
        listed = [self.argument(it) for it in args["args"]]
        for it in args["constraints"]:
            listed.append(f"{it['name']} = {self.type(it['binding']['equality']['type'])}")
        return name + angled([*listed, *constraints])

    def argument(self, argument: Json) -> str:
        kind, inner = variant(argument)
        if kind == "const":
            return str(inner["expr"])
        return self.type(inner) if kind == "type" else str(inner)

    def type(self, value: Json) -> str:
        kind, inner = variant(value or {"tuple": []})
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "primitive" | "generic":
                return self.self_type if inner == "Self" else str(inner)
            case "tuple":
                return "(" + "".join(f"{self.type(it)}," for it in inner) + ")"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                return f"&{inner['lifetime'] or ''} {'mut ' * inner['is_mutable']}{self.type(inner['type'])}"
            case "impl_trait":
                return f"(impl {self.bounds(inner)})"
            case "dyn_trait":
                traits = [self.path(it["trait"]) for it in inner["traits"]]
                return f"(dyn {' + '.join(filter(None, [*traits, inner['lifetime']]))})"
            case "qualified_path":
                owner = self.type(inner["self_type"])
                if inner["trait"]["path"]:
                    owner = f"<{owner} as {self.path(inner['trait'])}>"
                elif self.definition(inner["trait"]["id"])[-1] == "GrpcService":
                    # Rustdoc omits this trait's argument, and `T::Error` is ambiguous in `with_interceptor`.
                    owner = f"<{owner} as tonic::client::GrpcService<tonic::body::Body>>"
                return f"{owner}::{inner['name']}"
        raise ValueError(f"unknown type {value}")

    def bounds(self, bounds: Json) -> str:
        parts = []
        for kind, inner in map(variant, bounds):
            if kind == "trait_bound":
                parts.append("?" * (inner["modifier"] == "maybe") + self.path(inner["trait"]))
            elif kind == "outlives":
                parts.append(inner)
        return " + ".join(parts)

    def emit(
        self,
        body: str,
        arguments: Sequence[str] = (),
        scopes: Sequence[Json] = (),
        qualifier: str = "",
        extra: Sequence[str] = (),
    ) -> None:
        """Prints a function that has the generic parameters and the bounds of `scopes`."""
        lifetimes, params, predicates = [], list(extra), []
        for scope in scopes:
            for param in scope["params"]:
                kind, inner = variant(param["kind"])
                if kind == "lifetime":
                    lifetimes.append(param["name"])
                elif kind == "const":
                    params.append(f"const {param['name']}: {self.type(inner['type'])}")
                elif not inner["is_synthetic"]:
                    params.append(f"{param['name']}: {self.bounds(inner['bounds'])}")
            for kind, inner in map(variant, scope["where_predicates"]):
                if kind == "bound_predicate":
                    predicates.append(f"{self.type(inner['type'])}: {self.bounds(inner['bounds'])}")
                else:
                    predicates.append(f"{inner['lifetime']}: {' + '.join(inner['outlives'])}")
        head = f"{qualifier}fn f{angled(lifetimes + params)}({', '.join(arguments)})"
        print(f"const _: () = {{ {head} where {', '.join(predicates)} {{ {body} }} }};")

    def use_function(self, path: str, function: Json, scope: Json = NO_GENERICS, extra: Sequence[str] = ()) -> None:
        inputs = {f"a{n}": self.type(it) for n, (_, it) in enumerate(function["sig"]["inputs"])}
        call, qualifier = f"{path}({', '.join(inputs)})", ""
        if function["header"]["is_async"]:
            call, qualifier = f"{call}.await", "async "
        elif function["header"]["is_const"]:
            qualifier = "const "
        output = self.type(function["sig"]["output"])
        # A variable cannot be declared with an opaque type.
        if "(impl " in output:
            output = "_"
        arguments = [f"{name}: {it}" for name, it in inputs.items()]
        body = f"std::mem::forget::<{output}>({call});"
        self.emit(body, arguments, [scope, function["generics"]], qualifier, extra)

    def pattern(self, path: str, item: Json, shape: Json, may_grow: bool) -> str:
        """A match arm that checks the type of each field of a struct or a variant."""
        kind, inner = variant(shape)
        if inner is None:
            return f"{path} => {{}}"
        ids = inner if kind == "tuple" else inner["fields"]
        has_private = None in ids if kind == "tuple" else inner["has_stripped_fields"]
        names, checks = "", ""
        for n, field in enumerate(filter(None, map(self.item, ids))):
            names += f"{'' if kind == 'tuple' else 'r#'}{field['name']}: ref f{n}, "
            checks += f"let _: *const {self.type(field['inner']['struct_field'])} = f{n}; "
        if may_grow or has_private or "non_exhaustive" in item["attrs"]:
            names += ".."
        return f"{path} {{ {names} }} => {{ {checks}}}"

    def use_type(self, path: str, item: Json) -> None:
        kind, inner = variant(item["inner"])
        is_generated = "::v1::" in path
        self.self_type = path + angled([it["name"] for it in inner["generics"]["params"]])
        if kind == "struct":
            arms = [self.pattern(path, item, inner["kind"], is_generated)]
        else:
            arms = []
            for it in map(self.item, inner["variants"]):
                arms.append(self.pattern(f"{path}::{it['name']}", it, it["inner"]["variant"]["kind"], False))
            if is_generated or "non_exhaustive" in item["attrs"]:
                arms.append("_ => {}")
        self.emit(f"match *it {{ {' '.join(arms)} }}", [f"it: &{self.self_type}"], [inner["generics"]])
        traits, own_type = [], self.self_type
        for block in inner["impls"]:
            block = self.item(block)["inner"]["impl"]
            if block["blanket_impl"] or block["is_negative"]:
                continue
            self.self_type = self.type(block["for"])
            if not block["trait"]:
                self.use_members(block)
            elif bound := self.promised_bound(block, is_generated):
                if block["generics"]["params"] or self.self_type != own_type:
                    self.use_bound(self.self_type, bound, block["generics"])
                else:
                    traits.append(bound)
        if traits:
            # The compiler proves the bounds of a function without generic parameters.
            print(f"const _: () = {{ fn f() where {own_type}: {' + '.join(traits)} {{}} }};")

    def promised_bound(self, block: Json, is_generated: bool) -> str | None:
        name = self.definition(block["trait"]["id"])[-1]
        if name in UNSTABLE_TRAITS or is_generated and name in TRAITS_OF_FIELDS:
            return None
        if block["is_synthetic"] and name not in ("Send", "Sync"):
            return None
        constraints = []
        for member in filter(None, map(self.item, block["items"])):
            if member["name"] in ("Err", "Target") or member["name"] == "Error" and name == "TryFrom":
                constraints.append(f"{member['name']} = {self.type(member['inner']['assoc_type']['type'])}")
        bound = self.path(block["trait"], constraints)
        # A reference in a bound needs a named lifetime.
        if "& " in bound:
            return "for<'r> " + bound.replace("& ", "&'r ")
        return bound

    def use_bound(self, owner: str, bound: str, generics: Json) -> None:
        names = angled([it["name"] for it in generics["params"]])
        types = [it["name"] for it in generics["params"] if "type" in it["kind"]]
        body = f"fn g{names}(_: impl {bound}) {{}} g::<{', '.join(types)}>(it);"
        self.emit(body, [f"it: {owner}"], [generics])

    def use_members(self, block: Json, extra: Sequence[str] = ()) -> None:
        for member in map(self.item, block["items"]):
            kind, inner = variant(member["inner"])
            path = f"<{self.self_type}>::r#{member['name']}"
            if kind == "function":
                self.use_function(path, inner, block["generics"], extra)
            elif kind == "assoc_const":
                self.emit(f"let _: {self.type(inner['type'])} = {path};", [], [block["generics"]], "", extra)

    def use_all(self) -> None:
        for path, item_id in self.exports:
            item = self.item(item_id)
            if not item or self.public_paths[self.definition(item_id)] != path:
                print(f"use {path} as _;")
                continue
            kind, inner = variant(item["inner"])
            match kind:
                case "struct" | "enum":
                    self.use_type(path, item)
                case "function":
                    self.use_function(path, inner)
                case "constant":
                    self.emit(f"let _: {self.type(inner['type'])} = {path};")
                case "type_alias":
                    self.emit(f"let _: {self.type(inner['type'])} = it;", [f"it: {path}"])
                case "trait":
                    self.self_type = "This"
                    self.use_members(inner, [f"This: {path}"])
                case _:
                    print(f"use {path} as _;")


if __name__ == "__main__":
    public_paths: dict[Definition, str] = {}
    for crate in [Crate(file, public_paths) for file in sys.argv[1:]]:
        crate.use_all()
