# What the test scripts share. Each exits with the number of cases that failed.
$ErrorActionPreference = 'Stop'
$ProgressPreference = 'SilentlyContinue'
Import-Module (Join-Path $PSScriptRoot '../Bellwether')
$script:failed = 0

function Test-Case([string] $Name, [scriptblock] $Body) {
    try { $null = & $Body; "ok: $Name" }
    catch { $script:failed++; "FAILED: ${Name}: $_`n$($_.ScriptStackTrace)" }
}

function Assert-Equal($Actual, $Expected) {
    if ("$Actual" -cne "$Expected") { throw "expected '$Expected', got '$Actual'" }
}

function Assert-Match([string] $Actual, [string] $Pattern) {
    if ($Actual -notmatch $Pattern) { throw "expected /$Pattern/ in '$Actual'" }
}

function Assert-Failure([string] $Code, [scriptblock] $Body) {
    $failure = try { $null = & $Body } catch { $_ }
    if ($failure.Exception.Code -ne $Code) { throw "expected the error $Code, got '$failure'" }
    Assert-Match $failure.FullyQualifiedErrorId "^$Code,"
    Assert-Match $failure.Exception.Remedy '\w'
}
