// Prints the table of Kubernetes' built-in types, from the Go sources that Kubernetes publishes:
//
//	go run . > ../src/types/kubernetes.txt
//
// ../src/types.rs describes the format.
package main

import (
	"encoding/json"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"log"
	"maps"
	"os/exec"
	"path"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
)

const version = "v0.38.0"

// The kinds by package below k8s.io. The table has them, and all types that they contain.
var kinds = []struct{ pkg, apiVersion, names string }{
	{"api/apps/v1", "apps/v1", "ControllerRevision DaemonSet Deployment ReplicaSet StatefulSet"},
	{"api/authentication/v1", "authentication.k8s.io/v1", "SelfSubjectReview"},
	{"api/authorization/v1", "authorization.k8s.io/v1",
		"SelfSubjectAccessReview SelfSubjectRulesReview"},
	{"api/autoscaling/v1", "autoscaling/v1", "Scale"},
	{"api/autoscaling/v2", "autoscaling/v2", "HorizontalPodAutoscaler"},
	{"api/batch/v1", "batch/v1", "CronJob Job"},
	{"api/coordination/v1", "coordination.k8s.io/v1", "Lease"},
	{"api/core/v1", "v1", "ConfigMap Endpoints Event LimitRange Namespace Node " +
		"PersistentVolumeClaim Pod PodTemplate ResourceQuota Secret Service ServiceAccount"},
	{"api/discovery/v1", "discovery.k8s.io/v1", "EndpointSlice"},
	{"api/networking/v1", "networking.k8s.io/v1", "Ingress NetworkPolicy"},
	{"api/policy/v1", "policy/v1", "PodDisruptionBudget"},
	{"api/rbac/v1", "rbac.authorization.k8s.io/v1",
		"ClusterRole ClusterRoleBinding Role RoleBinding"},
	{"apiextensions-apiserver/pkg/apis/apiextensions/v1", "apiextensions.k8s.io/v1",
		"CustomResourceDefinition"},
	{"apimachinery/pkg/apis/meta/v1", "meta.k8s.io/v1", "DeleteOptions"},
}

// Types that have an encoding of their own.
var scalars = map[string]string{
	"string": "string", "bool": "bool", "int32": "int32", "int64": "int64", "byte": "byte",
	"Time": "time", "MicroTime": "microtime", "Quantity": "quantity", "IntOrString": "intorstring",
	"RawExtension": "json", "FieldsV1": "json", "ExtraValue": "json", "JSON": "json",
	"float64": "float",
}

// A type's declaration, with what is needed to resolve the names in it.
type declaration struct {
	pkg     string
	body    ast.Expr
	markers map[string][]string
	imports map[string]string
}

var (
	modules  = map[string]string{}
	packages = map[string]map[string]declaration{}
	// The lines of each struct's fields, and the words after its name.
	fields = map[string][]string{}
	heads  = map[string]string{}
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func directory(pkg string) string {
	module, rest, _ := strings.Cut(pkg, "/")
	if modules[module] == "" {
		download := exec.Command("go", "mod", "download", "-json", "k8s.io/"+module+"@"+version)
		var found struct{ Dir string }
		must(0, json.Unmarshal(must(download.Output()), &found))
		modules[module] = found.Dir
	}
	return filepath.Join(modules[module], rest)
}

// The lines of the form `+name=value` in comments.
func markers(groups ...*ast.CommentGroup) map[string][]string {
	found := map[string][]string{}
	for _, group := range groups {
		for line := range strings.Lines(group.Text()) {
			if marker, ok := strings.CutPrefix(strings.TrimSpace(line), "+"); ok {
				name, value, _ := strings.Cut(marker, "=")
				found[name] = append(found[name], value)
			}
		}
	}
	return found
}

func declarations(pkg string) map[string]declaration {
	if packages[pkg] != nil {
		return packages[pkg]
	}
	packages[pkg] = map[string]declaration{}
	for _, name := range must(filepath.Glob(filepath.Join(directory(pkg), "*.go"))) {
		if strings.HasSuffix(name, "_test.go") || strings.HasSuffix(name, ".pb.go") {
			continue
		}
		file := must(parser.ParseFile(token.NewFileSet(), name, nil, parser.ParseComments))
		imports := map[string]string{}
		for _, spec := range file.Imports {
			imported := strings.TrimPrefix(strings.Trim(spec.Path.Value, `"`), "k8s.io/")
			if spec.Name != nil {
				imports[spec.Name.Name] = imported
			} else {
				imports[path.Base(imported)] = imported
			}
		}
		for _, decl := range file.Decls {
			group, ok := decl.(*ast.GenDecl)
			if !ok || group.Tok != token.TYPE {
				continue
			}
			for _, spec := range group.Specs {
				spec := spec.(*ast.TypeSpec)
				found := markers(group.Doc, spec.Doc)
				packages[pkg][spec.Name.Name] = declaration{pkg, spec.Type, found, imports}
			}
		}
	}
	return packages[pkg]
}

// How the table writes a named type. A struct is added to the table.
func named(pkg, name string) string {
	if scalar, ok := scalars[name]; ok {
		return scalar
	}
	found, ok := declarations(pkg)[name]
	if !ok {
		log.Fatalf("%s has no type %s", pkg, name)
	}
	body, ok := found.body.(*ast.StructType)
	if !ok {
		return written(found, found.body)
	}
	short := path.Base(path.Dir(pkg)) + "." + path.Base(pkg) + "." + name
	if _, ok := fields[short]; !ok {
		fields[short] = nil
		if slices.Contains(found.markers["structType"], "atomic") {
			heads[short] = " atomic"
		}
		if strings.HasPrefix(name, "JSONSchemaPropsOr") {
			heads[short] = " either"
		}
		for _, field := range body.Fields.List {
			fields[short] = append(fields[short], line(found, field))
		}
	}
	return short
}

// How the table writes a type that appears in a declaration.
func written(in declaration, expr ast.Expr) string {
	switch expr := expr.(type) {
	case *ast.Ident:
		return named(in.pkg, expr.Name)
	case *ast.SelectorExpr:
		return named(in.imports[expr.X.(*ast.Ident).Name], expr.Sel.Name)
	case *ast.StarExpr:
		return "*" + written(in, expr.X)
	case *ast.ArrayType:
		return strings.Replace("[]"+written(in, expr.Elt), "[]byte", "bytes", 1)
	case *ast.MapType:
		return "{}" + written(in, expr.Value)
	}
	log.Fatalf("%s has a type of the form %T", in.pkg, expr)
	return ""
}

func line(in declaration, field *ast.Field) string {
	tag := reflect.StructTag(strings.Trim(field.Tag.Value, "`"))
	inJSON, ok := tag.Lookup("json")
	if !ok && len(field.Names) > 0 {
		inJSON = field.Names[0].Name + ",omitempty"
	}
	name, options, _ := strings.Cut(inJSON, ",")
	number := "0"
	if parts := strings.Split(tag.Get("protobuf"), ","); len(parts) > 1 {
		number = parts[1]
	}
	words := []string{number, name, written(in, field.Type)}
	if name == "" {
		words[1] = "-"
	} else if !strings.Contains(options, "omitempty") {
		words = append(words, "always")
	}
	add := func(flag, value string) {
		if value != "" {
			words = append(words, flag+"="+value)
		}
	}
	found := markers(field.Doc)
	if slices.Contains(found["mapType"], "atomic") {
		words = append(words, "atomic")
	}
	if slices.Contains(found["listType"], "set") {
		words = append(words, "set")
	}
	add("keys", strings.Join(found["listMapKey"], ","))
	add("patch", tag.Get("patchStrategy"))
	add("by", tag.Get("patchMergeKey"))
	// Ports merge by number and protocol, so merging needs this default.
	if slices.Contains(found["default"], `"TCP"`) {
		add("default", "TCP")
	}
	return "  " + strings.Join(words, " ")
}

func main() {
	for _, group := range kinds {
		for name := range strings.FieldsSeq(group.names) {
			short := named(group.pkg, name)
			heads[short] += " kind=" + group.apiVersion
		}
	}
	fmt.Printf("# Generated by ../../generate from the modules below k8s.io at %s.\n", version)
	fmt.Println("# These are copyright The Kubernetes Authors, under the Apache License 2.0.")
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		fmt.Println(strings.Join(append([]string{name + heads[name]}, fields[name]...), "\n"))
	}
}
